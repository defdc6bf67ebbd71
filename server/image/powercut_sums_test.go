package image

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// sumsModel is what the checksums of one volume may say after a crash.
type sumsModel struct {
	on bool
	// window counts the checkpoints that an extent needs until a crash leaves no doubt in it.
	window map[block.ExtentIndex]int
	shaky  map[block.ExtentIndex]bool // was in the window at a crash, and was not vouched for since
	plain  map[block.ExtentIndex]bool // may have data that was written without checksums
	used   map[block.ExtentIndex]bool // is certainly not blank
	// condemned is true for the blocks that must be condemned, and false for those that may be.
	condemned map[int64]bool

	// After a kill, only these may be in doubt.
	writing     map[int64]bool             // the blocks of the writes that have not returned
	interrupted map[int64]bool             // those that an earlier crash has found there
	unproven    map[block.ExtentIndex]bool // was in the window when the shadow was lost
}

func newSumsModel() sumsModel {
	return sumsModel{
		window: map[block.ExtentIndex]int{}, shaky: map[block.ExtentIndex]bool{}, plain: map[block.ExtentIndex]bool{},
		used: map[block.ExtentIndex]bool{}, condemned: map[int64]bool{},
		writing: map[int64]bool{}, interrupted: map[int64]bool{}, unproven: map[block.ExtentIndex]bool{},
	}
}

func extentAt(off int64) block.ExtentIndex { return block.ExtentIndex(off / extent) }

// clone is the model of a clone, which has no window.
func (s *sumsModel) clone() sumsModel {
	return sumsModel{
		on: s.on, window: map[block.ExtentIndex]int{}, shaky: maps.Clone(s.shaky), plain: maps.Clone(s.plain),
		used: map[block.ExtentIndex]bool{}, condemned: maps.Clone(s.condemned),
		writing: map[int64]bool{}, interrupted: maps.Clone(s.interrupted), unproven: maps.Clone(s.unproven),
	}
}

func (s *sumsModel) forget(r block.GroupIndex) {
	maps.DeleteFunc(s.condemned, func(at int64, _ bool) bool { return extentAt(at).GroupOf() == r })
	maps.DeleteFunc(s.used, func(e block.ExtentIndex, _ bool) bool { return e.GroupOf() == r })
}

// widen extends a range so that it covers no condemned block in part.
func (s *sumsModel) widen(off, length int64) (int64, int64) {
	end := off + length
	if _, bad := s.condemned[grid.Down(off)]; bad {
		off = grid.Down(off)
	}
	if _, bad := s.condemned[grid.Down(end)]; bad {
		end = grid.Up(end)
	}
	return off, end - off
}

// ends reports whether a write to a range ends the verdict on the block at at.
func (s *sumsModel) ends(at, off, length int64) bool {
	if s.on {
		return off <= at && at < off+length
	}
	return extentAt(off) <= extentAt(at) && extentAt(at) <= extentAt(off+length-1)
}

// begin records that a write starts. acknowledge must follow.
func (s *sumsModel) begin(off, length int64) {
	for at := grid.Down(off); at < off+length; at += grain {
		s.writing[at] = true
	}
	s.touch(off, length)
}

// touch records that checksums are about to change.
func (s *sumsModel) touch(off, length int64) {
	for e := extentAt(off); e <= extentAt(off+length-1); e++ {
		for n := range block.ExtentIndex(block.ExtentsPerGroup) { // blank extents may be marked with e
			switch other := e.GroupOf().First() + n; {
			case other != e && s.used[other]:
			case s.on:
				s.window[other] = 2
			default:
				s.plain[other] = true
			}
		}
	}
	for at := range s.condemned {
		if s.ends(at, off, length) {
			s.condemned[at] = false
		}
	}
}

// acknowledge records that a write has returned. Over a condemned block, it is durable.
func (m *model) acknowledge(off, length int64) {
	for n := off / sectorSize; n < (off+length)/sectorSize; n++ {
		m.sector(n).acked = m.sector(n).current()
		m.sums.used[extentAt(n*sectorSize)] = true
		delete(m.sums.writing, grid.Down(n*sectorSize))
	}
	maps.DeleteFunc(m.sums.condemned, func(at int64, _ bool) bool { return m.sums.ends(at, off, length) })
}

func (s *sumsModel) checkpoint(all bool) {
	for e := range s.window {
		if s.window[e]--; all || s.window[e] == 0 {
			delete(s.window, e)
		}
	}
}

func (s *sumsModel) crashed(traced bool) {
	for e := range s.window {
		s.window[e], s.shaky[e], s.unproven[e] = 2, true, s.unproven[e] || !traced
	}
	maps.Copy(s.interrupted, s.writing)
	clear(s.writing)
}

// useChecksums makes seals ask summing, and gives the disk the smallest cache.
func (w *world) useChecksums(summing func() bool) {
	w.summing, w.config.Cache = summing, NewCacheBudget(1)
}

func (w *world) checkpoint(id block.VolumeID) {
	testkit.Check(w.t, w.image(id).Checkpoint())
	w.vols[id].sums.checkpoint(false)
}

func (w *world) condemn(id block.VolumeID, kind block.VerdictKind, at int64) {
	s := &w.vols[id].sums
	if !s.condemned[at] {
		s.condemned[at] = false
	}
	s.window[extentAt(at)] = 2
	testkit.Check(w.t, w.image(id).Resolve([]block.Verdict{{Kind: kind, Offset: at, Sum: 0xbad}}))
	s.condemned[at] = true
}

// scrub vouches for all blocks of an extent, the condemned ones too.
func (w *world) scrub(id block.VolumeID, e block.ExtentIndex) {
	s, i, off := &w.vols[id].sums, w.image(id), int64(e)*extent
	found, err := inspectExtent(i, e)
	testkit.Check(w.t, err)
	s.touch(off, extent)
	testkit.Check(w.t, i.Resolve(vouchers(off, found)))
	maps.DeleteFunc(s.condemned, func(at int64, _ bool) bool { return extentAt(at) == e })
	w.checkpoint(id)            // makes the vouchers durable
	if off+extent <= i.Size() { // otherwise growth can reveal blocks that it has not seen
		delete(s.shaky, e)
		delete(s.plain, e)
	}
}

// fill gives whole blocks new content, with zeros in every third. offer makes it start as a copy
// over a link does.
func (w *world) fill(id block.VolumeID, offer bool, off, length int64) {
	m := w.vols[id]
	m.sums.begin(off, length)
	m.next++
	f := &block.Fill{Sequence: block.Sequence(m.next), Offset: off, Length: length, Dirty: true}
	for n := off / sectorSize; n < (off+length)/sectorSize; n++ {
		number := m.next * min(1, uint64(n*sectorSize/grain%3))
		f.Data = append(f.Data, m.content(n, number)...)
		m.sector(n).since = append(m.sector(n).since, 0, number)
	}
	m.filling = block.Range{Offset: off, Length: length}
	relatives := []block.VolumeID{volC, volD}
	if offer {
		var hash volume.Summer
		var sums []uint64
		for p := range slices.Chunk(f.Data, grain) {
			sums = append(sums, hash.Sum(p))
		}
		missing, err := w.image(id).Offer(f, 0, sums, relatives)
		testkit.Check(w.t, err)
		f.Skip = f.Blocks().Without(missing)
	}
	_, err := w.image(id).Fill(f, relatives)
	testkit.Check(w.t, err)
	m.filling = block.Range{}
	m.acknowledge(off, length)
}

// sumsStep performs one of the operations that concern checksums.
func (w *world) sumsStep(rng *rand.Rand, id block.VolumeID, r block.GroupIndex) {
	m := w.vols[id]
	start := int64(r.First()) * extent
	limit := min(m.sure, start+block.ExtentsPerGroup*extent)
	at := start + grid.Down(rng.Int64N(limit-start))
	bad := slices.DeleteFunc(slices.Sorted(maps.Keys(m.sums.condemned)), func(at int64) bool { return at < start || at >= limit })
	switch n := rng.IntN(18); {
	case n < 7:
		w.checkpoint(id)
	case n < 10:
		w.fill(id, n == 7, at, min(limit-at, (1+rng.Int64N(8))*grain))
	case n < 12 && len(bad) > 0:
		w.write(id, []block.Op{block.OpWrite, block.OpTrim}[rng.IntN(2)], false, bad[0], grain)
	case n < 13 && len(bad) > 0:
		w.fill(id, rng.IntN(2) == 0, bad[0], grain)
	case !m.sums.on:
	case n < 16:
		w.write(id, block.OpWrite, false, at, sectorSize)
		w.condemn(id, block.Condemn+block.VerdictKind(rng.IntN(2)), at)
	default:
		w.scrub(id, extentAt(at))
	}
}

func inspectExtent(i *Image, e block.ExtentIndex) ([]block.Inspected, error) {
	q := block.Inspection{Offset: int64(e) * extent}
	q.Length = min(extent, i.Size()-q.Offset)
	found := make([]block.Inspected, q.Length/grain)
	return found, i.Fetch(q, found, nil)
}

// vouchers accepts the content of all blocks that are not good.
func vouchers(off int64, found []block.Inspected) (verdicts []block.Verdict) {
	for n, b := range found {
		if b.Condition != block.Good {
			verdicts = append(verdicts, block.Verdict{Kind: block.Vouch, Offset: off + int64(n)*grain, Sum: b.Sum})
		}
	}
	return verdicts
}

// checkPowerCuts checks several states that a power cut could leave now, and that of a kill.
func (w *world) checkPowerCuts() {
	if w.ops%strikeEvery != 0 {
		return
	}
	for _, seed := range []uint64{0, 1, uint64(w.ops)} {
		if err := w.check(w.fs.Crash(seed), false, false); err != nil {
			w.t.Fatalf("power cut before operation %d, seed %d: %v", w.ops, seed, err)
		}
	}
	if err := w.inspect(w.fs.Backup(), true, false, w.checkKilled); err != nil {
		w.t.Fatalf("kill before operation %d: %v", w.ops, err)
	}
	w.checkTorn()
}

// checkTorn checks power cuts that destroy the pages that are being written.
func (w *world) checkTorn() {
	for _, w.tearing = range []string{index.FileName, sums.FileName} {
		fs := w.torn(w.tearing)
		if fs == nil {
			continue
		}
		if err := w.check(fs, false, false); err != nil {
			w.t.Fatalf("power cut before operation %d, in the middle of pages of %s: %v", w.ops, w.tearing, err)
		}
	}
	w.tearing = ""
}

// checkSums turns checksums on after a crash, and checks the condition of each block. It then
// vouches for the blocks, so that verified reads can follow.
func (w *world) checkSums(m *model, i *Image) error {
	if w.summing == nil {
		return nil
	}
	if err := i.SetChecksums(true); err != nil {
		return err
	}
	suspect, corrupt, rotted := i.Suspect(), i.disk.Integrity().CorruptBlocks, uint64(0)
	for e := range block.ExtentIndex(i.handle.Index.Geometry.Extents(i.Size())) {
		if !i.handle.Index.Present(e) {
			continue
		}
		found, err := inspectExtent(i, e)
		if err != nil {
			return err
		}
		if err := w.checkConditions(m, e, found, suspect); err != nil {
			return err
		}
		if n := slices.IndexFunc(found, func(b block.Inspected) bool { return b.Hash != 0 }); n >= 0 && rotted == 0 && found[n].Condition == block.Good {
			rotted++
			err = checkRot(i, int64(e)*extent+int64(n)*grain)
		}
		if err = errors.Join(err, checkVouched(i, int64(e)*extent, found)); err != nil {
			return err
		}
	}
	if n := i.disk.Integrity(); n.CorruptBlocks != corrupt+rotted || n.DamagedPages != 0 {
		return fmt.Errorf("a crash alone gave %+v", n)
	}
	return nil
}

// checkKilled is checkSums after a kill, which leaves only the blocks in doubt that were being
// written.
func (w *world) checkKilled(m *model, i *Image) error {
	if err := i.SetChecksums(true); err != nil {
		return err
	}
	s := &m.sums
	for e := range block.ExtentIndex(i.handle.Index.Geometry.Extents(i.Size())) {
		if r := e.GroupOf(); !m.allocated[r] || m.loose(r) || s.unproven[e] || m.deleting() || !i.Sealed() || w.unstamped {
			continue
		}
		found, err := inspectExtent(i, e)
		if err != nil {
			return err
		}
		for n, b := range found {
			at := int64(e)*extent + int64(n)*grain
			if (b.Condition == block.Plausible || b.Condition == block.Suspect) && !s.writing[at] && !s.interrupted[at] {
				return fmt.Errorf("the block at %d has condition %d, but was not being written", at, b.Condition)
			}
		}
	}
	return w.checkSums(m, i)
}

// deleting reports whether the image may have been closed without its checksums.
func (m *model) deleting() bool { return m.exists[0] && !m.exists[1] }

func (w *world) checkConditions(m *model, e block.ExtentIndex, found []block.Inspected, suspect bool) error {
	s, r := &m.sums, e.GroupOf()
	// Of other extents, the model knows only that they are not corrupt.
	known := m.allocated[r] && !m.loose(r) || m.moves[r] == arrived
	fresh := s.window[e] > 0
	torn := w.tearing == index.FileName // all records of a page are then stale
	for n, b := range found {
		at := int64(e)*extent + int64(n)*grain
		must, may := s.condemned[at]
		shaky := s.shaky[e] || s.writing[at] // a failed transfer may be waiting for its repetition
		var allowed bool
		switch b.Condition {
		case block.Good:
			allowed = !must || !known
		case block.Unchecked:
			allowed = (s.plain[e] || torn) && !must || !known
		case block.Plausible:
			allowed = (fresh && (suspect || w.tearing != "") || shaky || torn) && !must || !known
		case block.Suspect:
			allowed = (fresh && suspect || shaky || torn) && !must || fresh && w.tearing == sums.FileName || !known
		case block.Condemned:
			allowed = may
		default:
		}
		if !allowed {
			return fmt.Errorf("the block at %d has condition %d; window %d, suspect %v, shaky %v, plain %v, condemned %v %v",
				at, b.Condition, s.window[e], suspect, s.shaky[e], s.plain[e], may, must)
		}
	}
	return nil
}

// checkRot flips a bit in a good block for a moment, and expects a read to notice.
func checkRot(i *Image, at int64) error {
	before := i.disk.Integrity().CorruptBlocks
	p := vfs.AlignedBuffer(grain)
	flip := func() error {
		_, err := i.source().Data.Raw.ReadAt(p, at)
		p[before/8%grain] ^= 1 << (before % 8) // always another bit, because equal damage counts once
		_, failed := i.source().Data.Raw.WriteAt(p, at)
		return errors.Join(err, failed)
	}
	if err := flip(); err != nil {
		return err
	}
	if err := i.ReadAt(p, at); !errors.Is(err, block.ErrCorrupt) || i.disk.Integrity().CorruptBlocks != before+1 {
		return errors.Join(fmt.Errorf("a flipped bit at %d went unnoticed", at), err)
	}
	return flip()
}

// checkVouched vouches for an extent, and expects a verified read to return the file's content.
func checkVouched(i *Image, off int64, found []block.Inspected) error {
	verdicts := vouchers(off, found)
	if err := i.Resolve(verdicts); err != nil {
		return err
	}
	verified, raw := vfs.AlignedBuffer(grain), vfs.AlignedBuffer(grain)
	for n, b := range found {
		if b.Hash == 0 && b.Condition != block.Suspect {
			continue
		}
		at := off + int64(n)*grain
		if err := errors.Join(i.ReadAt(verified, at), i.source().ReadRaw(raw, at)); err != nil || !bytes.Equal(verified, raw) {
			return errors.Join(fmt.Errorf("the block at %d does not read back", at), err)
		}
	}
	return nil
}

// TestPowerCutWithChecksums interrupts each step of checkpoints, evictions, verdicts and switches.
func TestPowerCutWithChecksums(t *testing.T) {
	const K, E = 1 << 10, extent
	w, on := newWorld(t), false
	w.config.Mode = Direct
	w.useChecksums(func() bool { return on })
	w.init()
	w.open()
	w.create(volA, 11*E)
	w.seal(volA, 1)
	w.allocate(volA, 0)
	w.write(volA, block.OpWrite, false, 0, 8*K)
	w.cut = w.checkPowerCuts
	on = true
	w.seal(volA, 2)                             // the header's upgrade
	w.write(volA, block.OpWrite, false, 0, 512) // part of an unchecked block
	w.scrub(volA, 0)
	for e := range int64(10) { // more pages than the cache has
		w.write(volA, block.OpWrite, false, e*E+4*K, 4*K)
	}
	w.writeConcurrently(rand.New(rand.NewPCG(1, 1)), volA, 0, 32*K) // their page has been evicted
	w.checkpoint(volA)
	w.write(volA, block.OpWrite, false, E+512, 512)
	w.checkpoint(volA) // leaves only extent 1 in the window
	w.condemn(volA, block.CondemnBlind, 2*E+4*K)
	w.condemn(volA, block.Condemn, 3*E+4*K)
	w.condemn(volA, block.Condemn, 4*E+4*K)
	w.write(volA, block.OpWrite, false, 3*E-4*K, 8*K) // rewrites the pages of two of them
	w.checkpoint(volA)
	w.begin(volA, volD, 1)
	w.write(volA, block.OpWrite, false, 2*E+4*K, 4*K) // heals the source only
	w.fill(volA, true, 3*E, 16*K)
	w.finish()
	w.delete(volD)
	on = false
	w.seal(volA, 3)
	w.write(volA, block.OpWrite, false, 5*E+4*K, 4*K) // other extents keep their checksums
	on = true
	w.seal(volA, 4)
	w.write(volA, block.OpTrim, false, 4*E, 32*K)
	w.clear(volA, true)
	w.cut()
	w.driver.seen.require(t, false)
	t.Logf("%d file operations", w.ops)
}
