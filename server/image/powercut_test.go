package image

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const sectorSize = 512

// model is what one volume may look like after a power cut. A sector's content
// is named by a number; 0 is zeros.
type model struct {
	id         block.VolumeID
	origin     block.VolumeID // the root of its chain of clones
	sure, size int64          // size confirmed, size asked for
	generation [2]block.Generation
	allocated  map[block.GroupIndex]bool  // confirmed
	missed     map[block.GroupIndex]bool  // restored rather than allocated; a retry must also restore
	whole      map[block.GroupIndex]bool  // restored, and not cleared since: every region is behind
	moves      map[block.GroupIndex]stage // migrating, or removed since its last allocation
	next       uint64
	sectors    map[int64]*sectorModel       // only the sector method adds to it
	touched    map[block.ExtentIndex]uint64 // the regions that have, or had, an entry in sectors
	names      []string                     // volume.json may carry any of these
	exists     [2]bool                      // before and after a running creation or deletion
	attempt    bool                         // a clone not known to be in use, which another may replace
	older      *model                       // what it replaces, while it does
	buf        []byte
	filling    block.Range // an interrupted fill may have left zeros here
	sums       sumsModel
}

// stage is the progress of an extent group's migration to or from the disk.
type stage uint8

const (
	comes   stage = iota + 1 // during Arrive: the content is undefined
	arrived                  // always reported as unsettled
	stays                    // during Settle: present, and may be reported as unsettled
	goes                     // during Settle: the content is undefined
	gone                     // nothing is left
)

// loose reports whether an extent group may have any content, provided it is reported as unsettled.
func (m *model) loose(r block.GroupIndex) bool { return m.moves[r] == comes || m.moves[r] == goes }

// forget resets an extent group to its unwritten state.
func (m *model) forget(r block.GroupIndex) {
	delete(m.allocated, r)
	delete(m.missed, r)
	delete(m.whole, r)
	m.sums.forget(r)
	maps.DeleteFunc(m.sectors, func(n int64, _ *sectorModel) bool { return n*sectorSize/extent/block.ExtentsPerGroup == int64(r) })
}

type sectorModel struct {
	durable uint64   // covered by a finished sync
	since   []uint64 // written since, the newest last; any of them may be found
	acked   uint64   // the newest whose write has returned
	equal   uint64   // content when behind was last cleared
	flushed uint64   // content when unflushed was last cleared
}

func newModel(id block.VolumeID) *model {
	return &model{
		id: id, origin: id, allocated: map[block.GroupIndex]bool{}, missed: map[block.GroupIndex]bool{}, whole: map[block.GroupIndex]bool{},
		moves: map[block.GroupIndex]stage{}, sectors: map[int64]*sectorModel{}, buf: make([]byte, extent),
		touched: map[block.ExtentIndex]uint64{}, sums: newSumsModel(),
	}
}

func (m *model) sector(n int64) *sectorModel {
	if m.sectors[n] == nil {
		m.sectors[n] = &sectorModel{}
		m.touched[extentAt(n*sectorSize)] |= 1 << (n * sectorSize % extent / region)
	}
	return m.sectors[n]
}

func (s *sectorModel) current() uint64 {
	if len(s.since) == 0 {
		return s.durable
	}
	return s.since[len(s.since)-1]
}

func (m *model) content(sector int64, number uint64) []byte {
	label := m.label(sector, number)
	return bytes.Repeat(label[:], sectorSize/labelSize)
}

const labelSize = 32

// label is the pattern that a sector's content repeats.
func (m *model) label(sector int64, number uint64) (p [labelSize]byte) {
	if number != 0 {
		copy(p[:], m.origin.UUID[:])
		binary.LittleEndian.PutUint64(p[16:], uint64(sector))
		binary.LittleEndian.PutUint64(p[24:], number)
	}
	return p
}

// identify is the number of a sector's content; ok is false for anything that m never wrote there.
func (m *model) identify(sector int64, p []byte) (number uint64, ok bool) {
	number = binary.LittleEndian.Uint64(p[24:])
	label := m.label(sector, number)
	return number, bytes.Equal(p[:labelSize], label[:]) && bytes.Equal(p[labelSize:], p[:sectorSize-labelSize])
}

// world is a workload and what it knows, over a file system whose every
// operation may be the last before a power cut.
type world struct {
	t      testing.TB
	fs     *vfstest.Mem
	config Config
	disk   *Disk
	driver *driver
	vols   map[block.VolumeID]*model
	made   bool   // the disk's Init has returned
	making *model // the clone in progress
	source block.VolumeID
	cut    func() // called before every file operation
	busy   bool   // in cut: its own operations are not cut
	ops    int
	// summing decides whether a seal turns checksums on. If it is nil, none does.
	summing func() bool
	tearing string // the file whose pages the power cut under check has destroyed
	// unstamped means that a volume.json was replaced, and the trace does not have its stamp yet.
	unstamped bool
}

func newWorld(t testing.TB) *world {
	w := &world{t: t, fs: vfstest.NewMem(), config: labConfig(), vols: map[block.VolumeID]*model{}, cut: func() {}}
	w.driver = newDriver(t)
	testkit.Check(t, w.fs.MkdirAll("/disk"))
	testkit.Check(t, w.fs.MkdirAll("/state"))
	return w
}

// hook sees the file operations of the workload.
func (w *world) hook(op vfstest.Op) error {
	if !w.busy {
		w.ops++
		w.busy = true
		w.cut()
		w.busy = false
		if op.Kind == "rename" && op.Name == volume.DescriptionFile+vfs.NewSuffix || op.Kind == "stat" && op.Name == volume.DescriptionFile {
			w.unstamped = op.Kind == "rename"
		}
	}
	return nil
}

func (w *world) init() {
	if _, err := Init(vfstest.Inject(w.fs, w.hook), "/disk", labCluster, w.config.Geometry); err != nil && !errors.Is(err, block.ErrExists) {
		w.t.Fatal(err)
	}
	w.made = true
}

func (w *world) open() {
	var err error
	w.disk, err = w.driver.open(w.fs, w.hook, w.config)
	testkit.Check(w.t, err)
}

func (w *world) image(id block.VolumeID) *Image {
	i := getImage(w.t, w.disk, id)
	testkit.Check(w.t, i.checkInvariants())                   // after the previous step
	if on := w.vols[id].sums.on; on != i.source().Sums.On() { // as the first seal after an open does
		testkit.Check(w.t, i.SetChecksums(on))
	}
	return i
}

func (w *world) create(id block.VolumeID, size int64) {
	m := newModel(id)
	m.exists, m.size, m.sure = [2]bool{false, true}, size, size
	m.names = []string{"first"}
	w.vols[id] = m
	_, err := w.disk.CreateImage(Description{ID: id, Name: "first", Size: size})
	testkit.Check(w.t, err)
	m.exists[0] = true
}

func (w *world) seal(id block.VolumeID, g block.Generation) {
	w.abortClone(id)
	m := w.vols[id]
	m.generation[1] = g
	testkit.Check(w.t, w.image(id).Seal(g, 0))
	m.generation[0] = g
	m.sums.on = w.summing != nil && w.summing()
	testkit.Check(w.t, w.image(id).SetChecksums(m.sums.on))
}

func (w *world) allocate(id block.VolumeID, r block.GroupIndex) {
	m := w.vols[id]
	delete(m.moves, r)
	testkit.Check(w.t, w.image(id).Allocate(m.generation[0], []block.GroupIndex{r}))
	m.allocated[r] = true
}

// orphan makes an allocation that is never committed.
func (w *world) orphan(id block.VolumeID, r block.GroupIndex) {
	testkit.Check(w.t, w.image(id).Allocate(w.vols[id].generation[0], []block.GroupIndex{r}))
}

// restore recreates an extent group that the replica missed, over old bytes.
func (w *world) restore(id block.VolumeID, r block.GroupIndex) {
	m, i := w.vols[id], w.image(id)
	delete(m.moves, r)
	if !i.handle.Index.Present(r.First()) {
		_, err := i.source().Data.Raw.WriteAt(fill(0xee, 8192), int64(r.First())*extent)
		testkit.Check(w.t, err)
	}
	absent := true // an interrupted removal can leave unwritten extents, which Restore keeps
	for e := r.First(); e < r.First()+block.ExtentsPerGroup; e++ {
		if absent = absent && !i.handle.Index.Present(e); !m.sums.on {
			m.sums.plain[e] = true
		}
	}
	m.missed[r], m.whole[r] = true, m.whole[r] || absent
	testkit.Check(w.t, i.Restore(m.generation[0], []block.GroupIndex{r}))
	m.allocated[r] = true
}

// arrive starts or restarts the migration of an extent group to this disk.
func (w *world) arrive(id block.VolumeID, r block.GroupIndex) {
	m := w.vols[id]
	m.moves[r] = comes
	testkit.Check(w.t, w.image(id).Arrive(m.generation[0], []block.GroupIndex{r}))
	m.forget(r)
	m.moves[r] = arrived
}

// keep ends a migration with the extent group on this disk.
func (w *world) keep(id block.VolumeID, r block.GroupIndex) {
	m := w.vols[id]
	m.moves[r], m.allocated[r] = stays, true
	testkit.Check(w.t, w.image(id).Settle(m.generation[0], []block.GroupIndex{r}, nil))
	delete(m.moves, r)
}

// remove ends a migration with the extent group on another disk.
func (w *world) remove(id block.VolumeID, r block.GroupIndex) {
	m := w.vols[id]
	delete(m.allocated, r)
	delete(m.missed, r) // it is not committed here any more, whichever way it came
	m.moves[r] = goes
	testkit.Check(w.t, w.image(id).Settle(m.generation[0], nil, []block.GroupIndex{r}))
	m.forget(r)
	m.moves[r] = gone
}

func (w *world) grow(id block.VolumeID, size int64) {
	m := w.vols[id]
	m.size = size
	testkit.Check(w.t, w.image(id).Grow(size))
	m.sure = size
}

func (w *world) rename(id block.VolumeID, name string) {
	m := w.vols[id]
	m.names = append(m.names, name)
	testkit.Check(w.t, w.image(id).SetDescription(Description{ID: id, Name: name}))
	m.names = []string{name}
}

// begin starts a clone. Source and clone share the content numbers so far, but no later ones.
func (w *world) begin(source, id block.VolumeID, g block.Generation) {
	src, m := w.vols[source], newModel(id)
	m.origin, m.next, m.names = src.origin, src.next+1<<32, []string{"copy"}
	m.size, m.sure, m.generation, m.attempt = src.sure, src.sure, [2]block.Generation{g, g}, true
	c := block.Clone{Volume: id, Name: "copy", Size: src.sure, Generation: g, ExtentGroups: slices.Sorted(maps.Keys(src.allocated))}
	testkit.Check(w.t, w.image(source).StartClone(c))
	for r := range src.allocated {
		m.allocated[r] = true
		if src.whole[r] {
			m.whole[r] = true
		}
	}
	for n, s := range src.sectors {
		if now := s.current(); m.allocated[block.GroupIndex(n*sectorSize/extent/block.ExtentsPerGroup)] {
			*m.sector(n) = sectorModel{durable: now, acked: now, equal: s.equal, flushed: now}
		}
	}
	m.sums = src.sums.clone()
	w.making, w.source = m, source
}

// abortClone records that an operation on the source aborted its clone.
func (w *world) abortClone(source block.VolumeID) {
	if w.source == source {
		w.making = nil
	}
}

// finish completes the clone. Until then it is absent, or left from an earlier attempt.
func (w *world) finish() {
	m := w.making
	m.exists, m.older = [2]bool{false, true}, w.vols[m.id]
	w.vols[m.id] = m
	testkit.Check(w.t, w.image(w.source).FinishClone(context.Background(), m.id))
	m.exists[0], m.older, w.making = true, nil, nil
}

func (w *world) delete(id block.VolumeID) {
	w.abortClone(id)
	m := w.vols[id]
	m.exists = [2]bool{true, false}
	testkit.Check(w.t, w.disk.Quarantine(id, "deleted"))
	m.exists[0] = false
	testkit.Check(w.t, w.disk.Purge(id))
}

// check opens a disk after a power cut, or a kill, and compares. With adopt
// the model takes over what it finds.
func (w *world) check(fs vfs.FS, killed, adopt bool) error {
	return w.inspect(fs, killed, adopt, func(m *model, i *Image) error {
		if adopt {
			m.sums.crashed(killed && i.Sealed() && !w.unstamped) // only the model writes to a clone without a seal
		} else if err := w.checkSums(m, i); err != nil {
			return err
		}
		return m.check(i, killed, adopt)
	})
}

// inspect opens a disk after a power cut or a kill, and calls check for each volume.
func (w *world) inspect(fs vfs.FS, killed, adopt bool, check func(*model, *Image) error) error {
	if _, err := Probe(fs, "/disk"); errors.Is(err, block.ErrNotFound) && !w.made {
		_, err := Init(fs, "/disk", labCluster, w.config.Geometry)
		return err
	}
	c := w.config
	if !killed {
		c.Boot = block.NewUUID()
	}
	d, err := Open(fs, c)
	if err != nil {
		return err
	}
	if !adopt || w.summing == nil || w.ops%2 == 0 { // otherwise the next life finds the stale bits
		defer d.Close()
	}
	there := d.Images()
	for _, id := range slices.SortedFunc(maps.Keys(w.vols), volume.CompareVolumes) {
		m := w.vols[id]
		found := slices.Contains(there, id)
		if found != m.exists[0] && found != m.exists[1] {
			return fmt.Errorf("volume %s exists: %v", id, found)
		}
		if adopt && m.deleting() {
			m.sums.crashed(false)
		}
		if adopt {
			m.exists = [2]bool{found, found}
		}
		if !found {
			continue
		}
		i, err := d.Image(id)
		if err != nil {
			return err
		}
		if m.older != nil && i.Generation() == m.older.generation[0] {
			if m = m.older; adopt {
				w.vols[id] = m
			}
		}
		if err := cmp.Or(i.checkInvariants(), check(m, i), i.checkInvariants()); err != nil {
			return fmt.Errorf("volume %s: %w", id, err)
		}
	}
	return nil
}

func (m *model) check(i *Image, killed, adopt bool) error {
	if g := i.Generation(); g != m.generation[0] && g != m.generation[1] {
		return fmt.Errorf("generation %d, sealed %v", g, m.generation)
	}
	size := i.Size()
	if size != m.sure && size != m.size {
		return fmt.Errorf("size %d, confirmed %d, asked %d", size, m.sure, m.size)
	}
	desc, described := i.Description()
	if !described || !slices.Contains(m.names, desc.Name) {
		return fmt.Errorf("volume.json says %q (%v), not one of %q", desc.Name, described, m.names)
	}
	for r := range m.allocated {
		if lost := i.Lost([]block.GroupIndex{r}); len(lost) > 0 {
			return fmt.Errorf("confirmed births are lost: %v", lost)
		}
	}
	if adopt {
		m.generation = [2]block.Generation{i.Generation(), i.Generation()}
		m.sure, m.size = size, size
		if !killed {
			m.names = []string{desc.Name}
		}
	}
	if err := m.checkHalfGone(i, killed, adopt); err != nil {
		return err
	}
	if err := m.bearRest(i, adopt); err != nil {
		return err
	}
	for e := range block.ExtentIndex(i.handle.Index.Geometry.Extents(size)) {
		if err := m.checkExtent(i, e, killed, adopt); err != nil {
			return err
		}
	}
	return nil
}

// checkHalfGone checks extent groups that are being removed: any part still present has its data
// intact.
func (m *model) checkHalfGone(i *Image, killed, adopt bool) error {
	for r, state := range m.moves {
		if adopt || state != goes {
			continue
		}
		m.moves[r] = stays
		for e := r.First(); e < r.First()+block.ExtentsPerGroup; e++ {
			if err := m.checkExtent(i, e, killed, false); err != nil {
				return fmt.Errorf("half gone: %w", err)
			}
		}
		m.moves[r] = goes
	}
	return nil
}

func (m *model) checkExtent(i *Image, e block.ExtentIndex, killed, adopt bool) error {
	start := int64(e) * extent
	if !i.handle.Index.Present(e) || start >= i.Size() {
		return nil
	}
	p := m.buf[:min(extent, i.Size()-start)]
	clear(p)
	if at, err := i.source().Data.Raw.SeekData(start); err == nil && at < start+int64(len(p)) { // holes need not be read
		if err := i.ReadAt(p, start); err != nil {
			return err
		}
	}
	if m.loose(e.GroupOf()) {
		if !adopt && !allZero(p) { // it was removed and allocated again
			return fmt.Errorf("extent %d shows what was removed", e)
		}
		return nil
	}
	behind, unflushed := dirtyExtentsOf(i, e)
	if m.whole[e.GroupOf()] && behind != index.Everywhere {
		return fmt.Errorf("restored extent %d is marked %x only", e, behind)
	}
	touched := m.touched[e]
	for n := int64(0); n < int64(len(p)); n += sectorSize {
		if n%region == 0 && touched>>(n/region)&1 == 0 && allZero(p[n:min(n+region, int64(len(p)))]) {
			n += region - sectorSize
			continue
		}
		var dirty regionBits
		if behind>>(n/region)&1 != 0 {
			dirty.behind = true
		}
		if unflushed>>(n/region)&1 != 0 {
			dirty.unflushed = true
		}
		if err := m.checkSector((start+n)/sectorSize, p[n:n+sectorSize], dirty, killed, adopt); err != nil {
			return err
		}
	}
	return nil
}

// bearRest checks that unconfirmed allocations do not obstruct new ones. It changes nothing if the
// model continues.
func (m *model) bearRest(i *Image, adopt bool) error {
	var known, rest []block.GroupIndex
	for r := range block.GroupIndex(i.handle.Index.Geometry.ExtentGroups(i.Size())) {
		if m.allocated[r] || m.missed[r] {
			known = append(known, r)
		} else {
			rest = append(rest, r)
		}
	}
	here, left, err := m.unsettled(i, known, adopt)
	if err != nil || adopt {
		return err
	}
	g := i.Generation() + 1
	return errors.Join(i.Seal(g, 0), i.Settle(g, here, left), i.Allocate(g, slices.DeleteFunc(rest, func(r block.GroupIndex) bool { return slices.Contains(here, r) })))
}

// unsettled checks which migrating extent groups a seal would report, and decides their outcome.
func (m *model) unsettled(i *Image, known []block.GroupIndex, adopt bool) (here, left []block.GroupIndex, err error) {
	var moved block.Generation
	if slices.Contains(slices.Collect(maps.Values(m.moves)), goes) {
		moved = i.Generation()
	}
	told, strangers, err := i.Unsettled(known, moved)
	if err == nil && len(strangers) > 0 {
		err = fmt.Errorf("written outside of what was allocated: %v", strangers)
	}
	if err != nil {
		return nil, nil, err
	}
	for _, r := range told {
		switch m.moves[r] {
		case arrived, stays:
			here = append(here, r)
		case comes, goes:
			left = append(left, r)
		default:
			return nil, nil, fmt.Errorf("run %d is told as unsettled", r)
		}
	}
	for r, state := range m.moves {
		switch is := slices.Contains(told, r); {
		case state == arrived && !is:
			return nil, nil, fmt.Errorf("run %d has arrived and is not told as unsettled", r)
		case (state == goes || state == gone) && !is:
			start := int64(r) * block.ExtentsPerGroup * extent
			if at, err := i.source().Data.Raw.SeekData(start); err == nil && at < start+block.ExtentsPerGroup*extent {
				return nil, nil, fmt.Errorf("run %d is gone, and there is data at %d", r, at)
			}
		}
		if adopt && m.loose(r) && !slices.Contains(told, r) {
			missed, begun := m.missed[r]
			m.forget(r)
			delete(m.moves, r)
			if begun { // it may be there still, from before the move
				m.missed[r] = missed
			}
		}
	}
	return here, left, nil
}

// allZero compares in assembly, which the race detector does not slow down.
func allZero(p []byte) bool { return bytes.Count(p, []byte{0}) == len(p) }

// regionBits is the dirty bits of one region.
type regionBits struct{ behind, unflushed bool }

func (m *model) checkSector(n int64, p []byte, dirty regionBits, killed, adopt bool) error {
	s := m.sectors[n]
	if s == nil {
		if !allZero(p) {
			return fmt.Errorf("sector %d was never written and holds %x", n, p[:32])
		}
		return nil
	}
	number, known := m.identify(n, p)
	if !known {
		return fmt.Errorf("sector %d is foreign or torn: %x", n, p[:32])
	}
	punched := number == 0 && uint64(n*sectorSize-m.filling.Offset) < uint64(m.filling.Length)
	if number != s.current() && number != s.acked && !punched && (killed || number != s.durable && !slices.Contains(s.since, number)) {
		return fmt.Errorf("sector %d holds %d; durable %d, since %v, acknowledged %d", n, number, s.durable, s.since, s.acked)
	}
	if number != s.equal && !dirty.behind || number != s.flushed && !dirty.unflushed {
		return fmt.Errorf("sector %d was %d when copies were equal, %d when flushed, is %d and marked %+v only (H27)",
			n, s.equal, s.flushed, number, dirty)
	}
	switch {
	case adopt && !killed:
		s.durable, s.since, s.acked = number, nil, number
	case adopt && number != s.current(): // a write in flight at the kill never took effect
		s.since, s.acked = append(s.since, number), number
	case adopt: // or it did
		s.acked = number
	}
	return nil
}

// torn is what a power cut leaves that damages every page of a file that is being written. It
// is nil if there is no such page.
func (w *world) torn(name string) (torn *vfstest.Mem) {
	before, after := w.fs.Crash(0), w.fs.Crash(1)
	for id := range w.vols {
		path := "/disk/volumes/" + id.String()
		old, err := before.OpenDir(path)
		if err != nil {
			continue // being made
		}
		now, err := after.OpenDir(path)
		if err != nil {
			continue // being deleted
		}
		p, err := vfs.ReadFile(old, name, 1<<20)
		if name == sums.FileName && errors.Is(err, block.ErrNotFound) {
			continue
		}
		testkit.Check(w.t, err)
		q, err := vfs.ReadFile(now, name, 1<<20)
		testkit.Check(w.t, err)
		p = append(p, make([]byte, max(0, len(q)-len(p)))...)
		f, err := old.Open(name, 0)
		testkit.Check(w.t, err)
		for at := 0; at < len(q); at += index.PageSize {
			end := min(at+index.PageSize, len(q))
			if !bytes.Equal(p[at:end], q[at:end]) {
				_, err = f.WriteAt(fill(0x5a, end-at), int64(at))
				testkit.Check(w.t, err)
				torn = before
			}
		}
		testkit.Check(w.t, f.Sync())
	}
	return torn
}

// TestPowerCutAtEveryOperation runs one workload and, before each of its file
// operations, looks at what several power cuts and a kill would leave.
// H25 first-write-to-new-files, H27 record-before-data, H26 torn records.
func TestPowerCutAtEveryOperation(t *testing.T) {
	for _, mode := range []Mode{Buffered, Direct} {
		t.Run(mode.String(), func(t *testing.T) {
			w := newWorld(t)
			if w.config.Mode = mode; mode == Direct {
				seals := 0
				w.useChecksums(func() bool { seals++; return seals != 1 && seals != 7 })
			}
			cuts := 0
			w.cut = func() {
				if w.ops%strikeEvery != 0 {
					return
				}
				for seed := range uint64(3) {
					if w.summing != nil && seed == uint64(w.ops%2) { // these checks take longer
						continue
					}
					cuts++
					if err := w.check(w.fs.Crash(seed*uint64(w.ops)+min(seed, 1)), false, false); err != nil {
						t.Fatalf("power cut before operation %d, seed %d: %v", w.ops, seed, err)
					}
				}
				w.checkTorn()
			}
			everything(w)
			if w.cut(); mode == Direct {
				w.driver.seen.require(t, false)
			}
			t.Logf("%d file operations, %d power cuts", w.ops, cuts)
		})
	}
}

// everything performs each mutating operation, in each order that matters.
func everything(w *world) {
	const K, E = 1 << 10, extent
	rng := rand.New(rand.NewPCG(1, 1))
	w.init()
	w.open()
	w.create(volA, 2*E)
	w.seal(volA, 1)
	w.allocate(volA, 0)
	w.write(volA, block.OpWrite, false, 0, 4*K)         // first write to an extent
	w.write(volA, block.OpWrite, false, 0, 512)         // part of a block, marked
	w.write(volA, block.OpWrite, false, E-512, 1024)    // two extents, sub-block
	w.sync(volA)                                        // a flush
	w.write(volA, block.OpWrite, false, 2*K, 8*K)       // again, and a new region
	w.write(volA, block.OpZero, false, 4*K, 2*K)        // short: zeros in place
	w.write(volA, block.OpTrim, false, 512, 32*K)       // off the grid
	w.write(volA, block.OpZero, true, 64*K+512, 20*K)   // allocated zeros
	w.clear(volA, true)                                 // a flush that clears the dirty bits
	w.write(volA, block.OpWrite, false, 4*K, 4*K)       // dirty again
	w.write(volA, block.OpTrim, false, E, E)            // a whole extent
	w.create(volB, 3*E)                                 // a neighbour
	w.seal(volB, 4)                                     // allocated under its own generation
	w.allocate(volB, 0)                                 //
	w.write(volB, block.OpWrite, false, 0, 16*K)        // same addresses, other content
	w.grow(volA, 20*E)                                  // within the extent group and beyond
	w.write(volA, block.OpWrite, false, 15*E, 4*K)      // what growth added
	w.allocate(volA, 1)                                 // a new extent group
	w.write(volA, block.OpWrite, false, 16*E-4*K, 12*K) // across two extent groups
	w.rename(volA, "second")                            // volume.json
	w.clear(volB, true)                                 //
	w.seal(volA, 2)                                     // a new primary
	w.write(volA, block.OpWrite, false, 0, 4*K)         //
	w.sync(volA)                                        //
	w.writeConcurrently(rng, volA, 0, 32*K)             // several writers
	w.delete(volB)                                      //
	w.write(volA, block.OpWrite, false, 8*K, 4*K)       //
	w.grow(volA, 34*E)                                  // room for
	w.restore(volA, 2)                                  // a group allocated while this replica was out
	w.write(volA, block.OpWrite, false, 32*E, 4*K)      // behind, not unflushed
	w.clear(volA, false)                                // another replica is out
	w.write(volA, block.OpWrite, false, 0, 8*K)         // behind, and unflushed again
	w.clear(volA, false)                                //
	w.clear(volA, true)                                 // all are in again
	w.write(volA, block.OpWrite, false, 32*E, 4*K)      //
	w.delete(volA)                                      //
	w.create(volC, 32*E)                                // with migrating extent groups
	w.seal(volC, 1)                                     //
	w.allocate(volC, 0)                                 //
	w.write(volC, block.OpWrite, false, 0, 4*K)         //
	w.orphan(volC, 1)                                   // is never committed,
	w.seal(volC, 2)                                     // since its primary dies
	w.arrive(volC, 1)                                   // it migrates here, after allocation elsewhere
	w.write(volC, block.OpWrite, false, 16*E, 8*K)      // it is copied
	w.clear(volC, false)                                //
	w.write(volC, block.OpWrite, false, 16*E+4*K, 8*K)  // and written to
	w.arrive(volC, 1)                                   // once more, over what is left of that (H49)
	w.write(volC, block.OpWrite, false, 16*E, 4*K)      //
	w.sync(volC)                                        //
	w.keep(volC, 1)                                     // it has all of it
	w.write(volC, block.OpWrite, false, 17*E, 4*K)      //
	w.remove(volC, 0)                                   // a group that migrated off the disk
	w.seal(volC, 3)                                     //
	w.arrive(volC, 0)                                   // comes back,
	w.write(volC, block.OpWrite, false, E, 4*K)         //
	w.remove(volC, 0)                                   // but not wholly
	w.orphan(volC, 0)                                   // an allocation that is never committed
	w.seal(volC, 4)                                     //
	w.allocate(volC, 0)                                 // and one that is
	w.write(volC, block.OpWrite, false, E, 4*K)         //
	w.begin(volC, volD, 1)                              // a snapshot
	w.write(volC, block.OpWrite, false, E+2*K, 4*K)     // of part of what it shares,
	w.write(volC, block.OpTrim, false, 16*E, 32*K)      // of more,
	w.write(volC, block.OpZero, true, 17*E, 4*K)        //
	w.remove(volC, 0)                                   // and of a whole extent group
	w.finish()                                          //
	w.begin(volC, volD, 2)                              // its primary died before it said so: another one
	w.write(volC, block.OpWrite, false, 16*E, 4*K)      //
	w.finish()                                          //
	w.write(volC, block.OpWrite, false, 16*E, 8*K)      // both are used
	w.writeConcurrently(rng, volC, 16*E, 16*K)          //
	w.seal(volD, 3)                                     //
	w.write(volD, block.OpWrite, false, 16*E, 4*K)      //
	w.begin(volD, volE, 1)                              // a clone of it,
	w.write(volD, block.OpWrite, false, 16*E, 8*K)      //
	w.seal(volD, 4)                                     // which is given up
	w.image(volD).RemoveClones()                        //
	w.begin(volD, volE, 2)                              //
	w.delete(volC)                                      // the first goes first
	w.finish()                                          //
	w.delete(volD)                                      //
	w.clear(volE, false)                                //
	testkit.Check(w.t, w.disk.Close())                  // an orderly end
}

// TestPowerCutRandom goes on from each power cut or kill, many times over.
func TestPowerCutRandom(t *testing.T) {
	first, count := number(t, "SEED", 1), uint64(randomSeeds)
	if os.Getenv("SEED") != "" {
		count = 1
	}
	count = number(t, "SEEDS", count) // for a soak
	var seen paths
	defer seen.require(t, false)
	for seed := first; seed < first+count; seed++ {
		if !t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) { randomLives(t, seed, &seen) }) {
			t.Fatalf("reproduce with: SEED=%d go test ./server/image -run TestPowerCutRandom", seed)
		}
	}
}

func number(t *testing.T, name string, otherwise uint64) uint64 {
	s := os.Getenv(name)
	if s == "" {
		return otherwise
	}
	n, err := strconv.ParseUint(s, 10, 64)
	testkit.Check(t, err)
	return n
}

// errCut unwinds a workload whose machine has lost power.
var errCut = errors.New("cut")

func randomLives(t *testing.T, seed uint64, seen *paths) {
	rng := rand.New(rand.NewPCG(seed, 1))
	w := newWorld(t)
	w.driver.reseed(seed, seen)
	if rng.IntN(3) > 0 {
		w.config.Mode = Direct
	}
	if seed%4 != 0 {
		w.useChecksums(func() bool { return rng.IntN(5) != 0 })
	}
	w.init()
	for range 6 {
		left := 20 + rng.IntN(400)
		w.cut = func() {
			if left--; left == 0 {
				panic(errCut)
			}
		}
		w.busy, w.making = false, nil
		life(w, rng)
		w.cut = func() {}
		killed := rng.IntN(2) == 0
		if killed {
			w.fs.Kill()
		} else {
			w.fs = w.fs.Crash(rng.Uint64())
		}
		// Look without leaving a trace, then again for good.
		if w.summing != nil {
			if err := w.inspect(w.fs.Crash(1), killed, false, w.checkSums); err != nil {
				t.Fatalf("seed %d, killed %v: %v", seed, killed, err)
			}
		}
		if w.summing != nil && killed {
			if err := w.inspect(w.fs.Backup(), true, false, w.checkKilled); err != nil {
				t.Fatalf("seed %d, killed: %v", seed, err)
			}
		}
		if err := w.check(w.fs, killed, true); err != nil {
			t.Fatalf("seed %d, killed %v: %v", seed, killed, err)
		}
		w.fs.Kill()
		w.unstamped = false
	}
}

func life(w *world, rng *rand.Rand) {
	defer func() {
		if r := recover(); r != nil && r != errCut { //nolint:errorlint // the very value
			panic(r)
		}
	}()
	w.open()
	for {
		id := []block.VolumeID{volA, volB, volC}[rng.IntN(3)]
		m := w.vols[id]
		if id == volC && (m == nil || !m.exists[0] || m.attempt) {
			cutStep(w, rng)
			continue
		}
		if m == nil || !m.exists[0] {
			w.create(id, int64(1+rng.IntN(3))*extent-int64(rng.IntN(3))*4096)
			w.seal(id, 1+block.Generation(rng.IntN(3)))
			continue
		}
		if rng.IntN(20) == 0 && m.allocated[0] && m.moves[0] == 0 {
			w.clear(id, false)
			w.scatter(id, extent/2)
		}
		if rng.IntN(10) == 0 {
			w.checkpoint(id)
		}
		if randomStep(w, rng, id, m); m.exists[0] {
			w.checkReport(id)
		}
	}
}

// cutStep advances the cloning of another volume into volC.
func cutStep(w *world, rng *rand.Rand) {
	attempt := w.vols[volC]
	there := attempt != nil && attempt.exists[0]
	source := []block.VolumeID{volA, volB}[rng.IntN(2)]
	switch n := rng.IntN(10); {
	case there && n < 5:
		attempt.attempt = false // it is used from now on
	case w.making == nil:
		if m := w.vols[source]; m != nil && m.exists[0] && len(m.allocated) > 0 {
			g := block.Generation(1)
			if attempt != nil {
				g = attempt.generation[0] + 1
			}
			w.begin(source, volC, g)
		}
	case n < 6:
		w.finish()
	case n < 7:
		w.image(w.source).AbortClone(volC)
		w.making = nil
	}
}

func randomStep(w *world, rng *rand.Rand, id block.VolumeID, m *model) {
	r := block.GroupIndex(rng.IntN(int(w.image(id).handle.Index.Geometry.ExtentGroups(m.sure))))
	if !m.allocated[r] {
		if m.generation[0] == 0 {
			w.seal(id, 1)
		}
		switch state := m.moves[r]; {
		case state == 0 || state == gone:
			if rng.IntN(4) == 0 && !m.missed[r] {
				w.arrive(id, r)
				return
			}
		case (state == comes || state == arrived) && rng.IntN(10) == 0: // else Settle comes first
			w.arrive(id, r)
			return
		case state != arrived || rng.IntN(10) == 0:
			w.remove(id, r)
			return
		case rng.IntN(5) == 0:
			w.keep(id, r)
			return
		default:
			w.writeSome(rng, id, r)
			return
		}
		if missed, begun := m.missed[r]; missed || !begun && rng.IntN(4) == 0 {
			w.restore(id, r)
			return
		}
		m.missed[r] = false
		w.allocate(id, r)
		return
	}
	switch n := rng.IntN(100); {
	case n < 18 && w.summing != nil:
		w.sumsStep(rng, id, r)
	case n < 6:
		w.checkpoint(id)
	case n < 60:
		w.writeSome(rng, id, r)
	case n < 68:
		w.expire(id)
	case n < 75:
		w.sync(id)
	case n < 85:
		w.clear(id, rng.IntN(2) == 0)
	case n < 90:
		w.seal(id, m.generation[0]+1)
	case n < 93 && m.sure < 20*extent:
		w.grow(id, m.sure+4096*(1+rng.Int64N(3*extent/4096)))
	case n < 96:
		w.rename(id, fmt.Sprint("name", rng.IntN(1000)))
	case n < 98:
		w.delete(id)
	case n < 99:
		w.remove(id, r)
	}
}

// writeSome applies a random mutation, or several at once, within an extent group.
func (w *world) writeSome(rng *rand.Rand, id block.VolumeID, r block.GroupIndex) {
	op := []block.Op{block.OpWrite, block.OpWrite, block.OpWrite, block.OpTrim, block.OpZero}[rng.IntN(5)]
	limit := min(w.vols[id].sure, int64(r+1)*16*extent) - int64(r)*16*extent
	off := rng.Int64N(limit/sectorSize) * sectorSize
	if rng.IntN(3) == 0 {
		w.writeConcurrently(rng, id, int64(r)*16*extent+grid.Down(off), min(limit-grid.Down(off), 8*grain))
		return
	}
	length := min(limit-off, (1+rng.Int64N(1+rng.Int64N(100)))*sectorSize)
	w.write(id, op, rng.IntN(2) == 0, int64(r)*16*extent+off, length)
}
