package copying

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// fillRequest is a fill or an offer. Positions are relative to the start of its range.
type fillRequest struct {
	*block.Fill
	wanted func(at int64, p []byte) bool // reports whether p is the right content for a block
	write  bool                          // write the blocks that the disk does not have
}

// Fill is the operation Image.Fill.
func (cp *Copier) Fill(f *block.Fill, relatives []block.VolumeID) (written block.BlockSet, err error) {
	return newFill(f).run(cp.Handle, cp.content, relatives)
}

func newFill(f *block.Fill) fillRequest {
	return fillRequest{Fill: f, write: true, wanted: func(at int64, p []byte) bool {
		if f.Data == nil {
			return grid.AllZeros(p)
		}
		return bytes.Equal(p, f.Data[at:at+block.FillBlock])
	}}
}

// Offer is the operation Image.Offer.
func (cp *Copier) Offer(f *block.Fill, seed uint64, sums []uint64, relatives []block.VolumeID) (missing block.BlockSet, err error) {
	if int64(len(sums))*block.FillBlock != f.Length {
		return missing, cp.ErrorAt("fill", f.Offset, f.Length, fmt.Errorf("%w: %d checksums", block.ErrInvalid, len(sums)))
	}
	hash := volume.Summer{Seed: seed}
	r := fillRequest{Fill: f, wanted: func(at int64, p []byte) bool { return hash.Sum(p) == sums[at/block.FillBlock] }}
	return r.run(cp.Handle, cp.content, relatives)
}

// run is an operation that checks the request, and has the image's content execute it.
func (r fillRequest) run(v *volume.Handle, content copyContent, relatives []block.VolumeID) (blocks block.BlockSet, err error) {
	if err := v.Enter(); err != nil {
		return blocks, err
	}
	defer v.Leave()
	v.Entry.Written.Add(r.Length)
	if err = r.check(v); err == nil {
		blocks, err = content.executeFill(r, relatives)
	}
	if err != nil {
		return block.BlockSet{}, v.ErrorAt("fill", r.Offset, r.Length, err)
	}
	return blocks, nil
}

func (r fillRequest) check(v *volume.Handle) error {
	if err := errors.Join(r.Validate(), v.CheckRange("fill", r.Offset, r.Length)); err != nil {
		return err
	}
	if e, ok := v.Index.Absent(r.Offset, r.Length); !ok {
		return v.Index.ErrNoRecord(e)
	}
	return nil
}

// filling is a request in progress on a plain image.
type filling struct {
	fillRequest
	shared *Shared
	image  *snapshot.SourceImage

	missing  block.BlockSet                     // blocks that do not have the right content yet
	occupied bool                               // the range had data before
	sums     [block.MaxFill / grid.Grain]uint32 // of the blocks that are not missing, or were written
	waited   time.Duration                      // for relatives to open
}

func (s *filling) execute(relatives []block.VolumeID) error {
	i := s.image
	if err := s.change(relatives); err != nil || i.BaseChain() == nil {
		return err
	}
	err := i.BaseChain().Chain.Share(i.AsBase(), grid.WholeBlocks(s.Offset, s.Length), s.sums[:])
	if err == nil && !i.Disk.Space.FitsBelow(0, fillmark.HighWater) { // the data is stored twice until then
		return i.FreeDropped()
	}
	return i.Disk.FailOnIOError(err)
}

func (s *filling) change(relatives []block.VolumeID) error {
	i := s.image
	zeros := s.survey()
	if s.missing.Empty() && zeros.Empty() && !s.Dirty && s.summed() {
		return nil
	}
	if err := i.DirtyBits.MarkBacklog(s.Offset, s.Length); err != nil {
		return err
	}
	// For dirty bits, pending clones and syncs, all that follows is one write to the whole range.
	a := index.WriteOf(s.request(0, s.Length))
	if err := s.limit(&a, zeros); err != nil {
		return err
	}
	return i.ChangeWith(a, s.onlyZeros(), func() error { return s.apply(zeros, relatives) }, s.recordSums)
}

// limit makes the image record and save only the blocks that the fill changes. A base needs room for them.
func (s *filling) limit(a *index.Access, zeros block.BlockSet) error {
	i := s.image
	misjudged, err := i.Contradicted(grid.WholeBlocks(s.Offset, s.Length), func(off int64) uint32 { return s.sums[(off-s.Offset)/grid.Grain] })
	if err != nil {
		return err
	}
	missing := grid.RangesOf(s.missing, s.Offset)
	changed := misjudged.Without(grid.RangesOf(s.Skip, s.Offset)).Union(missing).Union(grid.RangesOf(zeros, s.Offset))
	if a.Only = &changed; s.write {
		a.Data = s.Data
	}
	if i.BaseChain() == nil {
		return nil
	}
	err = i.Disk.Room(s.missing.Bytes())
	if err != nil && slices.ContainsFunc(missing, func(r grid.Range) bool { return i.MustSave(r.Off, r.Len()) }) {
		return err
	}
	return nil
}

// apply changes the data of a prepared fill.
func (s *filling) apply(zeros block.BlockSet, relatives []block.VolumeID) error {
	i := s.image
	if err := i.Fault(faultpoint.DiskWrite); err != nil {
		return i.Disk.FailUnlessFull(err)
	}
	if err := s.punch(zeros); err != nil {
		return err
	}
	if i.Disk.Reflink && len(relatives) > 0 && !s.missing.Empty() && s.mayShare() {
		defer s.shared.sharing.lock(i.ID, relatives, s.Offset, s.Length)()
		if err := s.share(relatives); err != nil {
			return err
		}
	}
	if !s.write || s.missing.Empty() {
		return nil
	}
	return s.writeMissing()
}

// survey finds the blocks that must change. It returns those that must become zeros, and leaves the
// others in s.missing.
func (s *filling) survey() (zeros block.BlockSet) {
	i := s.image
	differing := s.Blocks()
	hole, _ := datafile.IsHole(i.Data.Raw, s.Offset, s.Length) // after an error, the comparison decides
	if s.occupied = !hole; s.occupied {
		differing = differing.Without(s.matching(differing))
	}
	zero := i.Disk.Buffers.Zeros()[:block.FillBlock]
	for at := int64(0); at < s.Length; at += block.FillBlock {
		switch {
		case !differing.Has(at):
		case !s.wanted(at, zero):
			s.missing.Add(at)
		case s.occupied:
			zeros.Add(at)
		}
	}
	return zeros
}

// matching returns those of the given blocks that have the right content in the image.
func (s *filling) matching(among block.BlockSet) block.BlockSet {
	return s.content().in(s.image.Data.Raw, among, s.noteSum)
}

func (s *filling) content() wantedContent { return wantedContent{s.image.Disk, s.Offset, s.wanted} }

// request describes a write to [start, end), without its data.
func (s *filling) request(start, end int64) *block.IO {
	return &block.IO{Op: block.OpWrite, Sequence: s.Sequence, Offset: s.Offset + start, Length: end - start}
}

func (s *filling) punch(blocks block.BlockSet) error {
	erase := s.image.Data.Trim
	if s.image.Preallocated.Load() {
		erase = s.image.ZeroInPlace
	}
	for start, end := range blocks.Ranges() {
		if err := erase(s.Offset+start, end-start); err != nil {
			return s.image.Disk.FailUnlessFull(err)
		}
	}
	return nil
}

func (s *filling) writeMissing() error {
	i := s.image
	for start, end := range s.missing.Ranges() {
		w := s.request(start, end)
		if err := i.Reserve(w); err != nil {
			return err
		}
		err := s.punchShared(w.Offset, w.Length)
		if err == nil {
			err = i.Data.WriteData(s.Data[start:end], w.Offset)
		}
		i.Settle(w, err)
		if err != nil {
			return i.Disk.FailUnlessFull(err)
		}
		for at := start; at < end; at += grid.Grain {
			s.noteSum(at, s.Data[at:])
		}
	}
	i.Data.Raw.StartWriteBack(s.Offset, s.Length)
	return nil
}

// punchShared punches out a range that is about to be written, if it may have shared blocks.
// XFS may otherwise reserve 128 KiB around each, and keep the excess for minutes.
func (s *filling) punchShared(off, length int64) error {
	i := s.image
	if !s.occupied || !i.Disk.Reflink {
		return nil
	}
	if exclusive, err := i.Data.Raw.Mapped(off, length); err == nil && exclusive {
		return nil
	}
	return i.Data.Trim(off, length)
}

// mayShare reports whether a fill may take blocks from relatives. A preallocated image keeps its
// own blocks, but has none in a migrating extent.
func (s *filling) mayShare() bool {
	i := s.image
	return !i.Preallocated.Load() || i.Index.Moving(i.Index.ExtentAt(s.Offset))
}

// noteSum records the checksum of a block that has its right content.
func (s *filling) noteSum(at int64, content []byte) {
	if s.image.Sums.On() || s.image.BaseChain() != nil {
		s.sums[at/grid.Grain] = sums.BlockSum(content)
	}
}

// summed reports whether the stored checksums describe a range whose data needs no change.
func (s *filling) summed() bool {
	if !s.image.Sums.On() {
		return true
	}
	right := true
	err := s.image.Sums.Entries(s.Offset, s.Offset+s.Length, s.onlyZeros(), func(off int64, e sums.Entry) {
		at := off - s.Offset
		right = right && (s.Skip.Has(at) || e == sums.Entry{Sum: s.sums[at/grid.Grain]})
	})
	return right && err == nil
}

func (s *filling) onlyZeros() bool {
	return s.missing.Empty() && s.sums == [block.MaxFill / grid.Grain]uint32{}
}

// recordSums updates a page after the fill. The blocks that an Offer leaves missing may have been
// punched out.
func (s *filling) recordSums(p *sums.Page) {
	var unknown block.BlockSet
	if !s.write {
		unknown = s.missing
	}
	p.Update(s.Offset, s.Offset+s.Length, func(off int64) (sums.Entry, bool) {
		at := off - s.Offset
		return sums.Entry{Sum: s.sums[at/grid.Grain]}, !s.Skip.Has(at) && !unknown.Has(at)
	})
	for start, end := range unknown.Without(s.Skip).Ranges() {
		p.MarkUncertain(s.Offset+start, s.Offset+end)
	}
}
