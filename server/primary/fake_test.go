package primary

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"hash/fnv"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/nbdtest"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// memReplica is an in-memory replica. It never blocks unless slow is set, and fails on request.
type memReplica struct {
	replicaio.Local // tests call none of the methods that are missing below
	queue           *iosched.Queue

	disk        block.DiskID
	geometry    block.Geometry
	incarnation block.Incarnation

	mu        sync.Mutex
	data      []byte
	allocated map[block.GroupIndex]bool
	moving    map[block.GroupIndex]bool // allocated by Arrive and not yet settled
	sealed    block.Generation
	content   block.Generation // below sealed if rolled back and not yet restored
	stamp     block.Stamp
	size      int64
	unflushed bool
	behind    map[block.ExtentIndex]uint64
	lost      []block.ExtentIndex
	syncs     int
	cleared   []block.Sequence
	full      bool // no credit for writes

	clone      block.Clone // the latest clone
	cloneData  []byte      // the beginning of its content
	cloneWhole bool        // FinishClone was called

	posts     bool          // writes are posted, and complete before Execute returns
	submitted bool          // since then
	slow      bool          // no I/O completes inline
	gate      chan struct{} // not nil: Write, Read, Sync and Digest wait for it
	gated     string        // if set, the only call that waits; may also be Seal or Reserve
	waiting   int           // number of calls that waited
	frozen    chan struct{} // not nil: inline I/O waits for it, too
	writeErr  error
	readErr   error
	syncErr   error
	writes    int
	available bool
	far       bool   // remote, reached over a link
	tickets   int    // given out by seals over links
	exact     bool   // a seal reports missing allocations
	asked     func() // not nil: called before each Status
	brief     bool   // Status describes only one block
}

func newReplica(disk block.DiskID, g block.Geometry, size int64) *memReplica {
	m := &memReplica{
		disk: disk, geometry: g, allocated: make(map[block.GroupIndex]bool), moving: make(map[block.GroupIndex]bool), available: true,
		incarnation: block.Incarnation{Boot: id(0xb0), Process: id(0xc0), Instance: id(0xd0)},
	}
	m.queue = iosched.New(nil).Queue(m)
	if size > 0 { // mmap: only written pages use memory, and the race detector adds none
		data, err := syscall.Mmap(-1, 0, int(size), syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
		if err != nil {
			panic(err)
		}
		m.data = data
		runtime.AddCleanup(m, func(data []byte) { _ = syscall.Munmap(data) }, data)
	}
	return m
}

func id(b byte) block.UUID { return block.UUID{0: b, 15: b} }

func (m *memReplica) Disk() block.DiskID { return m.disk }

func (*memReplica) Remote() bool              { return false }
func (*memReplica) Congested() bool           { return false }
func (*memReplica) Standstill() time.Duration { return 0 }
func (*memReplica) Shared() bool              { return false }
func (*memReplica) Err() error                { return nil }
func (*memReplica) Close()                    {}

func (m *memReplica) Start(r iosched.Request, in *iosched.Batch) { m.queue.Start(r, in) }

func (m *memReplica) stale(g block.Generation) error {
	if g != m.sealed {
		return fmt.Errorf("%w: generation %d at %d", block.ErrStale, g, m.sealed)
	}
	return nil
}

func (m *memReplica) Seal(_ context.Context, by block.Seal) (block.Sealed, error) {
	m.mu.Lock()
	waits := m.gated == "Seal"
	m.mu.Unlock()
	if waits {
		m.wait("Seal")
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	g := by.Generation
	if g < m.sealed {
		return block.Sealed{}, m.stale(g)
	}
	if m.exact {
		m.lost = nil
		for _, r := range by.Allocated {
			for i := range block.ExtentIndex(block.ExtentsPerGroup) {
				if !m.allocated[r] {
					m.lost = append(m.lost, r.First()+i)
				}
			}
		}
	}
	before := m.content
	if m.content >= by.Admitted {
		m.content = g
	}
	m.sealed, m.size = g, max(m.size, by.Size)
	return block.Sealed{Incarnation: m.incarnation, Generation: before, Unflushed: m.unflushed, Lost: m.lost, Unsettled: m.unsettled(by), Stamp: m.stamp}, nil
}

// unsettled lists the extent groups of interrupted migrations; mu is held.
func (m *memReplica) unsettled(by block.Seal) (groups []block.GroupIndex) {
	for _, r := range slices.Sorted(maps.Keys(m.allocated)) {
		if m.moving[r] || by.Moved > 0 && !slices.Contains(by.Allocated, r) {
			groups = append(groups, r)
		}
	}
	return groups
}

func (m *memReplica) GrantLease(_ context.Context, g block.Generation) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.stale(g)
}

func (m *memReplica) EndLease(block.Generation) {}

func (m *memReplica) Allocate(_ context.Context, g block.Generation, groups []block.GroupIndex) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.full {
		return block.ErrNoSpace
	}
	for _, r := range groups {
		m.allocated[r] = true
	}
	return m.stale(g)
}

func (m *memReplica) Arrive(_ context.Context, g block.Generation, groups []block.GroupIndex) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.stale(g); err != nil {
		return err
	}
	if m.full {
		return block.ErrNoSpace
	}
	for _, r := range groups {
		if m.allocated[r] && !m.moving[r] {
			return fmt.Errorf("%w: run %d is here and not on the move", block.ErrPrecondition, r)
		}
		m.remove(r)
		m.allocated[r], m.moving[r] = true, true
	}
	return nil
}

func (m *memReplica) Settle(_ context.Context, g block.Generation, here, gone []block.GroupIndex) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.stale(g); err != nil {
		return err
	}
	for _, r := range here {
		delete(m.moving, r)
	}
	for _, r := range gone {
		m.remove(r)
	}
	return nil
}

// remove deletes an extent group completely. Called with mu held.
func (m *memReplica) remove(r block.GroupIndex) {
	delete(m.allocated, r)
	delete(m.moving, r)
	size := int64(len(m.data))
	clear(m.data[min(size, int64(r)*m.geometry.GroupSize()):min(size, int64(r+1)*m.geometry.GroupSize())])
	for x := r.First(); x < r.First()+block.ExtentsPerGroup; x++ {
		delete(m.behind, x)
	}
}

// StartClone saves the start of the replica's content.
func (m *memReplica) StartClone(_ context.Context, g block.Generation, clone block.Clone) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.clone, m.cloneData, m.cloneWhole = clone, slices.Clone(m.data[:min(len(m.data), 64<<10)]), false
	return m.stale(g)
}

func (m *memReplica) FinishClone(_ context.Context, _ block.Generation, volume block.VolumeID) error {
	m.wait("FinishClone")
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.clone.Volume != volume {
		return fmt.Errorf("%w: volume %s", block.ErrStale, volume)
	}
	m.cloneWhole = true
	return nil
}

func (m *memReplica) AbortClone(_ block.Generation, volume block.VolumeID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.clone.Volume == volume && !m.cloneWhole {
		m.clone = block.Clone{}
	}
}

func (m *memReplica) Grow(_ context.Context, g block.Generation, size int64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.size = max(m.size, size)
	return m.stale(g)
}

func (m *memReplica) reserveWaits() (waits bool) {
	m.set(func() { waits = m.gated == "Reserve" })
	return waits
}

func (m *memReplica) TryReserve(io *block.IO) bool { return !m.reserveWaits() && m.Reserve(io) == nil }

func (m *memReplica) Reserve(io *block.IO) error {
	if m.reserveWaits() {
		m.wait("Reserve")
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.full && io.Op == block.OpWrite {
		return block.ErrNoSpace
	}
	return nil
}

func (m *memReplica) Release(*block.IO) {}

func (m *memReplica) wait(call string) {
	m.mu.Lock()
	gate := m.gate
	if m.gated != "" && m.gated != call {
		gate = nil
	}
	if gate != nil {
		m.waiting++
	}
	m.mu.Unlock()
	if gate != nil {
		<-gate
	}
}

func (m *memReplica) post(io *block.IO, c block.Completion) bool {
	posts := false
	m.set(func() { posts = m.posts && io.Op == block.OpWrite })
	if posts {
		c.Complete(m.Write(io))
		c.Settle()
	}
	return posts
}

func (m *memReplica) Execute(t block.Transfer) (bool, error) {
	switch io := t.IO; {
	case t.Wait == block.WaitForNothing:
		return m.post(io, t.Done), nil
	case t.Wait == block.WaitForMemory && io.Op == block.OpRead:
		return m.readCached(io.Generation, io.Data, io.Offset)
	case io.Op == block.OpRead:
		return true, m.Read(io.Generation, io.Data, io.Offset)
	default:
		return true, m.Write(io)
	}
}

func (*memReplica) TrySync(block.Generation) bool { return false }

func (m *memReplica) Submit(bool) { m.set(func() { m.submitted = true }) }

func (m *memReplica) Write(io *block.IO) error {
	m.wait("Write")
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.write(io)
}

func (m *memReplica) write(io *block.IO) error {
	if err := m.stale(io.Generation); err != nil {
		return err
	}
	if m.writeErr != nil {
		return m.writeErr
	}
	for r := m.geometry.ExtentGroup(io.Offset); r <= m.geometry.ExtentGroup(io.Offset+io.Length-1); r++ {
		if !m.allocated[r] {
			return fmt.Errorf("%w: run %d was never born", block.ErrCorrupt, r)
		}
	}
	m.writes++
	m.unflushed = true
	m.mark(io.Offset, io.Length)
	if io.Op == block.OpWrite {
		copy(m.data[io.Offset:], io.Data)
	} else {
		clear(m.data[io.Offset : io.Offset+io.Length])
	}
	return nil
}

func (m *memReplica) readCached(g block.Generation, p []byte, off int64) (bool, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.slow || m.gate != nil {
		return false, nil
	}
	return true, m.read(g, p, off)
}

func (m *memReplica) Read(g block.Generation, p []byte, off int64) error {
	m.wait("Read")
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.read(g, p, off)
}

func (m *memReplica) read(g block.Generation, p []byte, off int64) error {
	if m.readErr != nil {
		return m.readErr
	}
	copy(p, m.data[off:])
	return m.stale(g)
}

func (m *memReplica) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	if m.asked != nil {
		m.asked()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.brief {
		length = min(length, 4096)
	}
	for first := len(dst); length > 0; {
		n := min(length, 4096)
		zero := !slices.ContainsFunc(m.data[off:off+n], func(b byte) bool { return b != 0 })
		if k := len(dst); k > first && dst[k-1].Zero == zero {
			dst[k-1].Length += n
		} else if k-first == limit {
			break
		} else {
			dst = append(dst, block.Status{Length: n, Hole: zero, Zero: zero})
		}
		off, length = off+n, length-n
	}
	return dst, nil
}

func (m *memReplica) Sync(_ context.Context, g block.Generation) error {
	m.wait("Sync")
	m.mu.Lock()
	defer m.mu.Unlock()
	m.syncs++
	if m.syncErr != nil {
		return m.syncErr
	}
	return m.stale(g)
}

func (m *memReplica) Restore(_ context.Context, g block.Generation, groups []block.GroupIndex) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, r := range groups {
		m.allocated[r] = true
		m.mark(int64(r)*m.geometry.GroupSize(), m.geometry.GroupSize())
	}
	m.lost, m.content = nil, g
	return m.stale(g)
}

// mark sets the dirty bits of a range.
func (m *memReplica) mark(off, length int64) {
	if m.behind == nil {
		m.behind = make(map[block.ExtentIndex]uint64)
	}
	for x := m.geometry.Extent(off); x <= m.geometry.Extent(off+length-1); x++ {
		m.behind[x] |= m.geometry.Regions(x, off, length)
	}
}

func (m *memReplica) DirtyExtents(_ context.Context, g block.Generation) (list []block.DirtyExtent, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, x := range slices.Sorted(maps.Keys(m.behind)) {
		list = append(list, block.DirtyExtent{Extent: x, Regions: m.behind[x]})
	}
	return list, m.stale(g)
}

func (m *memReplica) Digest(_ context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error {
	m.wait("Digest")
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.readErr != nil {
		return m.readErr
	}
	for i := range sums {
		at := off + int64(i)*block.DigestBlock
		h := fnv.New64()
		_, _ = h.Write(m.data[at:min(at+block.DigestBlock, off+length)])
		sums[i] = h.Sum64() ^ seed
	}
	return m.stale(g)
}

func (m *memReplica) ClearDirtyBits(_ context.Context, g block.Generation, upto block.Sequence, equal bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.cleared = append(m.cleared, upto)
	if equal {
		m.behind = nil
	}
	m.unflushed = false
	return m.stale(g)
}

func (m *memReplica) ExpireDirtyBits(ctx context.Context, g block.Generation, upto block.Sequence) error {
	return m.ClearDirtyBits(ctx, g, upto, true)
}

func (*memReplica) StoreLayout(context.Context, block.Generation, *block.Layout) error { return nil }

func (m *memReplica) StoreStamp(_ context.Context, g block.Generation, s block.Stamp) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.stamp = max(m.stamp, s)
	return m.stale(g)
}

func (m *memReplica) IsHole(g block.Generation, off, length int64) (bool, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return bytes.Count(m.data[off:off+length], []byte{0}) == int(length), m.stale(g)
}

// Fill writes the blocks that differ.
func (m *memReplica) Fill(f *block.Fill) (written block.BlockSet, err error) {
	m.wait("Write")
	m.mu.Lock()
	defer m.mu.Unlock()
	for at := int64(0); at < f.Length && err == nil; at += block.FillBlock {
		io := block.IO{Generation: f.Generation, Op: block.OpWrite, Offset: f.Offset + at, Length: block.FillBlock, Data: zeroBlock[:]}
		if f.Data != nil {
			io.Data = f.Data[at:][:block.FillBlock]
		}
		if !f.Skip.Has(at) && (f.Dirty || !bytes.HasPrefix(m.data[io.Offset:], io.Data)) {
			written.Add(at)
			err = m.write(&io)
		}
	}
	return written, err
}

var zeroBlock [block.FillBlock]byte

// Offer finds no block on the disk.
func (*memReplica) Offer(f *block.Fill, _ uint64, _ []uint64) (block.BlockSet, error) {
	return f.Blocks(), nil
}

// Inspect describes blocks that have no checksums.
func (m *memReplica) Inspect(_ context.Context, q block.Inspection, found []block.Inspected) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for i := range found {
		found[i] = block.Inspected{Condition: block.Unchecked}
		if p := m.data[q.Offset+int64(i)*block.ChecksumBlock:][:block.ChecksumBlock]; !bytes.Equal(p, zeroBlock[:]) {
			found[i].Hash = xxhash.Sum64(p)
		}
	}
	return cmp.Or(m.readErr, m.stale(q.Generation))
}

func (m *memReplica) Fetch(ctx context.Context, q block.Inspection, found []block.Inspected, data []byte) error {
	return cmp.Or(m.Inspect(ctx, q, found), m.Read(q.Generation, data, q.Offset))
}

func (*memReplica) Resolve(context.Context, block.Generation, []block.Verdict) error { return nil }

// farReplica is a remote replica. Each seal issues a new ticket, so requests sent before the seal
// are rejected.
type farReplica struct {
	*memReplica
	ticket int // guarded by memReplica.mu
}

func (m *farReplica) Seal(ctx context.Context, by block.Seal) (block.Sealed, error) {
	s, err := m.memReplica.Seal(ctx, by)
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.available {
		return s, errUnreachable
	}
	m.tickets++
	m.ticket = m.tickets
	return s, err
}

var errUnreachable = fmt.Errorf("%w: the link is broken", block.ErrUnavailable)

func (m *farReplica) Write(io *block.IO) error {
	m.wait("Write")
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.available || m.ticket != m.tickets {
		return errUnreachable
	}
	return m.write(io)
}

func (*farReplica) Remote() bool              { return true }
func (*farReplica) TryReserve(*block.IO) bool { return true }

// Start runs an operation on its own goroutine. Like a link's server, it reserves space there.
func (m *farReplica) Start(r iosched.Request, _ *iosched.Batch) { go m.run(r) }

func (m *farReplica) run(r iosched.Request) {
	var err error
	g := r.IO.Generation
	switch r.IO.Op {
	case block.OpFlush:
		err = m.Sync(r.Context, g)
	case block.OpRead:
		err = m.Read(g, r.IO.Data, r.IO.Offset)
	default:
		if err = m.Reserve(r.IO); err == nil {
			err = m.Write(r.IO)
		}
	}
	r.Done.Complete(err)
	r.Done.Settle()
	if r.Synced != nil {
		r.Synced.Complete(m.Sync(r.Context, g))
		r.Synced.Settle()
	}
}

func (m *farReplica) Sync(ctx context.Context, g block.Generation) error {
	m.mu.Lock()
	unreachable := !m.available || m.ticket != m.tickets
	m.mu.Unlock()
	if unreachable {
		return errUnreachable
	}
	return m.memReplica.Sync(ctx, g)
}

// set changes a field under the replica's lock.
func (m *memReplica) set(f func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f()
}

// memDisks is Replicas over memReplicas.
type memDisks struct {
	mu       sync.Mutex
	replicas []*memReplica
}

func (d *memDisks) CheckUnwritten(context.Context, block.VolumeID, []core.ReplicaRecord) error {
	return nil
}

func (*memDisks) NewHold(block.VolumeID, block.DiskID, func()) core.Hold { return noHold{} }
func (*memDisks) Sibling(block.VolumeID, block.GroupIndex, []block.DiskID) (none block.VolumeID) {
	return none
}
func (*memDisks) SharesScrub(block.VolumeID, uint64) bool { return false }

type noHold struct{}

func (noHold) HoldsResync(int64, time.Duration) bool                 { return false }
func (noHold) HoldsExtentGroup(block.GroupIndex, time.Duration) bool { return false }

func (d *memDisks) Replica(_ context.Context, _ core.VolumeInfo, disk block.DiskID) (replicaio.Replica, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, m := range d.replicas {
		m.mu.Lock()
		here := m.disk == disk && m.available
		m.mu.Unlock()
		switch {
		case here && m.far:
			return &farReplica{memReplica: m}, nil
		case here:
			return m, nil
		}
	}
	return nil, fmt.Errorf("%w: disk %s", block.ErrUnavailable, disk)
}

// memMetadata is the metadata service for one volume, in a few lines.
type memMetadata struct {
	Metadata // tests call none of the methods that are missing below

	mu      sync.Mutex
	m       core.Map
	place   func(block.GroupIndex) []block.DiskID
	fail    func(call string) error // before the call has any effect
	lose    func(call string) error // after it
	events  []core.Event
	deleted bool
	grants  int
}

func (s *memMetadata) failed(call string) error {
	if s.fail != nil {
		return s.fail(call)
	}
	return nil
}

func (s *memMetadata) lost(call string) error {
	if s.lose != nil {
		return s.lose(call)
	}
	return nil
}

func (s *memMetadata) copyMap() core.Map {
	m := s.m
	m.ExtentGroups, m.Replicas, m.Attachments, m.Clones = slices.Clone(m.ExtentGroups), slices.Clone(m.Replicas), slices.Clone(m.Attachments), slices.Clone(m.Clones)
	return m
}

func (s *memMetadata) Grant(_ context.Context, id block.VolumeID) (core.Map, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.failed("grant"); err != nil {
		return core.Map{}, err
	}
	if s.deleted || id != s.m.Volume.ID {
		return core.Map{}, block.ErrNotFound
	}
	s.grants++
	s.m.Generation++
	s.m.Volume.Version++
	s.m.Opened, s.m.Node = false, "n1"
	return s.copyMap(), s.lost("grant")
}

func (s *memMetadata) ReadMap(_ context.Context, id block.VolumeID) (core.Map, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.failed("read"); err != nil {
		return core.Map{}, err
	}
	if s.deleted || id != s.m.Volume.ID {
		return core.Map{}, block.ErrNotFound
	}
	return s.copyMap(), nil
}

func (s *memMetadata) PlaceExtentGroups(_ context.Context, _ block.VolumeID, g block.Generation, groups []block.GroupIndex) ([]core.ExtentGroup, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.failed("place"); err != nil {
		return nil, err
	}
	var placed []core.ExtentGroup
	for _, r := range groups {
		placed = append(placed, core.ExtentGroup{Index: r, Disks: s.place(r)})
	}
	return placed, nil
}

// ReplaceDisk applies the stored move.
func (s *memMetadata) ReplaceDisk(_ context.Context, _ block.VolumeID, _ block.Generation, group block.GroupIndex) (core.ExtentGroup, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.failed("replace"); err != nil {
		return core.ExtentGroup{}, err
	}
	i := slices.IndexFunc(s.m.ExtentGroups, func(r core.ExtentGroup) bool { return r.Index == group })
	if i < 0 {
		return core.ExtentGroup{}, fmt.Errorf("%w: run %d", block.ErrNotFound, group)
	}
	return s.plannedPlacement(core.ExtentGroup{Index: group, Disks: slices.Clone(s.m.ExtentGroups[i].Disks)}), nil
}

func (s *memMetadata) Propose(_ context.Context, f core.Fence, c core.Command) (block.Version, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	call := fmt.Sprintf("%T", c)[len("core."):]
	if err := s.failed(call); err != nil {
		return 0, err
	}
	if f.Generation != s.m.Generation || f.Version != s.m.Volume.Version {
		return 0, fmt.Errorf("%w: %+v", block.ErrStale, f)
	}
	s.m.Volume.Version++
	switch c := c.(type) {
	case core.Takeover:
		s.m.Replicas, s.m.Opened = slices.Clone(c.Replicas), true
		if c.RaiseCacheEpoch {
			s.m.Volume.CacheEpoch++
		}
	case core.CommitExtentGroups:
		s.m.Replicas = append(s.m.Replicas, c.Replicas...)
		s.m.ExtentGroups = append(s.m.ExtentGroups, c.ExtentGroups...)
		slices.SortFunc(s.m.ExtentGroups, func(a, b core.ExtentGroup) int { return int(a.Index) - int(b.Index) })
	case core.MarkOut:
		i := slices.IndexFunc(s.m.Replicas, func(m core.ReplicaRecord) bool { return m.Disk == c.Disk })
		s.m.Replicas[i].In = false
		s.events = append(s.events, core.Event{Type: core.EventMemberLeft, Disk: c.Disk})
	case core.MarkIn:
		i := slices.IndexFunc(s.m.Replicas, func(m core.ReplicaRecord) bool { return m.Disk == c.Replica.Disk })
		s.m.Replicas[i] = c.Replica
	case core.MoveExtentGroup:
		for _, group := range c.ExtentGroups {
			s.moveGroup(core.ExtentGroup{Index: group, Disks: c.Disks})
		}
		s.m.Replicas = append(s.m.Replicas, c.Replicas...)
	case core.DropReplica:
		for _, r := range s.m.ExtentGroups {
			if slices.Contains(c.ExtentGroups, r.Index) {
				s.moveGroup(core.ExtentGroup{Index: r.Index, Disks: without(r.Disks, c.Disk)})
			}
		}
	case core.ConfirmWriteThrough:
		s.m.Volume.WriteThrough, s.m.Volume.WantsWriteThrough = true, false
	case core.TakeClone:
		i := slices.IndexFunc(s.m.Clones, func(p core.PendingClone) bool { return p.Volume == c.Volume && p.Generation < c.Generation })
		if i < 0 {
			s.m.Volume.Version--
			return 0, fmt.Errorf("%w: %+v", block.ErrPrecondition, c)
		}
		s.m.Clones[i].Generation = c.Generation
	case core.FinishClone:
		s.m.Clones = slices.DeleteFunc(s.m.Clones, func(p core.PendingClone) bool { return p.Volume == c.Volume })
	case core.ConfirmSize:
		s.m.Volume.Size = c.Size
	case core.ConfirmDetach:
		s.m.Attachments = slices.DeleteFunc(s.m.Attachments, func(a core.Attachment) bool { return a.ID == c.Attachment })
	}
	return s.m.Volume.Version, s.lost(call)
}

func (s *memMetadata) ReportEvent(_ context.Context, e core.Event) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.events = append(s.events, e)
	return nil
}

func (*memMetadata) ReportFull(context.Context, block.VolumeID, block.Generation, block.DiskID, []block.GroupIndex) (core.Remedy, error) {
	return core.RemedyNone, nil
}

func (*memMetadata) ReserveCopy(context.Context, core.Work, block.DiskID, block.DiskID, bool) (CopyAdvice, error) {
	return CopyAdvice{}, nil
}

func (*memMetadata) ReportStamps(context.Context, []core.ReportStamps) error { return nil }

// drain orders a move of all extent groups that are on a disk.
func drain(m *core.Map, from, to block.DiskID) {
	m.Move = core.Move{From: from, To: to}
	for _, r := range m.ExtentGroups {
		if slices.Contains(r.Disks, from) {
			m.Move.ExtentGroups = append(m.Move.ExtentGroups, r.Index)
		}
	}
}

// edit changes the map as an administrator's command would.
func (s *memMetadata) edit(f func(*core.Map)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f(&s.m)
	s.m.Volume.Version++
}

// memStream is a client connection that records completions.
type memStream struct {
	nbdtest.Plain

	done   chan *block.Request
	closed chan error
	moved  atomic.Int32
	buf    func(r *block.Request) error
	asked  chan func() // not nil: Submit may block; receives the handoff function
}

func newStream() *memStream {
	return &memStream{done: make(chan *block.Request, 4096), closed: make(chan error, 1)}
}

func (s *memStream) ReadBuffer(r *block.Request) error {
	if s.buf != nil {
		return s.buf(r)
	}
	if int64(cap(r.Data)) < r.Length {
		r.Data = make([]byte, r.Length)
	}
	r.Data = r.Data[:r.Length]
	return nil
}

func (s *memStream) TryReadBuffer(r *block.Request) bool {
	return s.buf == nil && s.ReadBuffer(r) == nil
}

func (s *memStream) Blocking(handOff func()) bool {
	if s.asked == nil {
		return false
	}
	s.asked <- handOff
	return true
}

func (s *memStream) Complete(r *block.Request) { s.done <- r }

func (s *memStream) Moved() { s.moved.Add(1) }

func (s *memStream) Close(reason error) {
	select {
	case s.closed <- reason:
	default:
	}
}
