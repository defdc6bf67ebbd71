package sums

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Sums is an image's head.sum, and its pages in the disk's cache.
type Sums struct {
	disk     *device.Device
	cache    *Cache
	name     string // of the image's directory
	coverage *index.Coverage
	Layout   index.PageLayout

	verifies atomic.Bool // checksums are on; this implies Coverage.Summing

	pages map[int64]*Page // guarded by the cache's mu

	// file is nil until the first page is written. creating is held to create it, and to write the
	// first pages of a bit of Slot.Paged.
	file     atomic.Pointer[vfs.File]
	creating device.Turn
	reserved atomic.Bool // preallocation may have given space to pages that are not stored
	unsynced atomic.Bool
	syncs    device.Turn
	named    bool // the file's name is known to be durable; guarded by syncs
}

// On reports whether reads are verified and writes are summed.
func (s *Sums) On() bool { return s.verifies.Load() }

// Open opens an existing head.sum. A missing file only damages the pages that it should have.
func (s *Sums) Open(dir vfs.Dir) error {
	f, err := dir.Open(FileName, 0)
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	s.file.Store(&f)
	s.unsynced.Store(true) // a killed process may have written it
	if s.disk.CacheUntrusted() {
		return f.Evict()
	}
	return nil
}

// Close discards the cached pages and closes the file. No operation may be running, but the cache may
// be writing a page back.
func (s *Sums) Close() {
	s.coverage.EndTrace(s.unwritten())
	s.DiscardAll()
	if f := s.file.Load(); f != nil {
		_ = (*f).Close()
	}
}

// cached lists the numbers of the cached pages that match, in order.
func (s *Sums) cached(match func(*Page) bool) (numbers []int64) {
	s.cache.mu.Lock()
	for n, p := range s.pages {
		if match(p) {
			numbers = append(numbers, n)
		}
	}
	s.cache.mu.Unlock()
	slices.Sort(numbers)
	return numbers
}

func (s *Sums) isCached(number int64) bool {
	s.cache.mu.Lock()
	defer s.cache.mu.Unlock()
	return s.pages[number] != nil
}

// streamPages is the size of the aligned batches in which sequential requests read pages.
const streamPages = 32

// Prefetch makes the kernel read the pages of a range that are not cached. It blocks like
// FromPageCache.
func (s *Sums) Prefetch(off, length int64) {
	f := s.file.Load()
	for n, last := s.Layout.Page(off), s.Layout.Page(off+length-1); f != nil && n <= last; n++ {
		if s.isCached(n) || !s.coverage.Origin(n).Stored {
			continue
		}
		pages := int64(1)
		if start, _ := s.Layout.Span(n); off <= start && s.isCached(n-1) {
			pages = streamPages - n%streamPages // StartRead bypasses the kernel's own read-ahead
		}
		(*f).StartRead(n*index.PageSize, pages*index.PageSize)
	}
}

// pagesOf lists the numbers of an extent's pages.
func (s *Sums) pagesOf(e block.ExtentIndex) []int64 {
	numbers := make([]int64, s.Layout.PerExtent)
	for n := range numbers {
		numbers[n] = s.Layout.First(e) + int64(n)
	}
	return numbers
}

// pageFound is the outcome of reading a page.
type pageFound uint8

const (
	pageIntact    pageFound = iota
	pageUncertain           // it must be written back before its stale bits are cleared
	pageDamaged
	pageMissed // reading it failed, or would have blocked
)

// read loads a page that is not in use yet.
func (s *Sums) read(p *Page, source PageSource) (pageFound, error) {
	o := s.coverage.Origin(p.number)
	if o.Witnesses != nil && source != fromDevice {
		return pageMissed, nil
	}
	found := pageIntact
	if o.Stored {
		if source == fromDevice {
			if err := s.readStored(p.data, p.number); err != nil {
				return pageMissed, err
			}
		} else if source == FromMemory || !s.tryRead(p) {
			return pageMissed, nil
		}
		lost := Destroyed
		if o.Uncertain {
			lost = Interrupted
		}
		if intact := p.data.Salvage(p.number, lost); !intact && !o.Uncertain {
			found = pageDamaged
			s.disk.Log.Warn("a page of head.sum is damaged; its checksums will be rebuilt", "disk_id", s.disk.Name,
				"volume_id", s.name, "offset", p.start, "length", p.end-p.start)
		}
	} else {
		p.data.Reset(BlankState(o.Legacy))
	}
	if !o.Uncertain {
		return found, nil
	}
	p.data.Distrust(s.Layout, p.number, o.Regions, o.Witnesses)
	return pageUncertain, nil
}

// tryRead copies a page from the kernel's page cache. It leaves errors to readStored.
func (s *Sums) tryRead(p *Page) bool {
	f := s.file.Load()
	if f == nil {
		return false
	}
	n, err := (*f).TryReadAt(p.data[:], p.number*index.PageSize)
	return err == nil && n == index.PageSize
}

// readStored reads a page from the file. What is missing or unreadable becomes zeros, which are
// never valid.
func (s *Sums) readStored(p *StoredPage, number int64) error {
	f := s.file.Load()
	if f == nil {
		clear(p[:])
		return nil
	}
	err := device.ReadUpTo(*f, p[:], number*index.PageSize)
	if errors.Is(err, block.ErrIO) {
		s.disk.NoteReadError(err)
		clear(p[:])
		return nil
	}
	return err
}

// write stores a page, without a sync. Any error but ErrNoSpace has ended the instance.
func (s *Sums) write(number int64, p *StoredPage) error {
	if err := s.disk.Err(); err != nil {
		return err
	}
	p.Seal(number)
	var err error
	if f := s.file.Load(); f != nil && s.coverage.Origin(number).Stored {
		_, err = (*f).WriteAt(p[:], number*index.PageSize)
	} else {
		err = s.writeFirst(number, p)
	}
	s.unsynced.Store(true)
	if err != nil {
		return s.disk.FailUnlessFull(fmt.Errorf("%s: %w", FileName, err))
	}
	s.coverage.MarkStored(number)
	return nil
}

// writeFirst writes a page together with the others that share its bit of Slot.Paged.
func (s *Sums) writeFirst(number int64, p *StoredPage) error {
	s.creating.Lock()
	defer s.creating.Unlock()
	f, err := s.create()
	if err != nil {
		return device.Postponed(err)
	}
	l, o := s.Layout, s.coverage.Origin(number)
	if !o.Stored && l.PerBit > 1 {
		blank := new(StoredPage)
		blank.Reset(BlankState(o.Legacy))
		for _, other := range s.pagesOf(l.ExtentOf(number)) {
			if other == number || l.Bit(other) != l.Bit(number) {
				continue
			}
			blank.Seal(other)
			if _, err := f.WriteAt(blank[:], other*index.PageSize); err != nil {
				return err
			}
		}
	}
	if _, err := f.WriteAt(p[:], number*index.PageSize); err != nil {
		return err
	}
	s.unsynced.Store(true)
	s.coverage.MarkStored(number) // before another first writer looks
	return nil
}

// create returns the file, creating it if necessary. Called with creating held.
func (s *Sums) create() (vfs.File, error) {
	if f := s.file.Load(); f != nil {
		return *f, nil
	}
	f, err := s.disk.OpenFile(s.name, FileName, vfs.Create)
	if err == nil {
		s.file.Store(&f)
	}
	return f, err
}

// flush writes those of the pages that are dirty, and waits for those that are being written.
func (s *Sums) flush(numbers []int64) error {
	c := s.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range numbers {
		for s.pages[n] != nil && s.pages[n].writing {
			c.wait()
		}
		if p := s.pages[n]; p != nil && p.dirty {
			if err := c.writeBack(p, false); err != nil {
				return err
			}
		}
	}
	return nil
}

// FlushAll writes all dirty pages, without a sync.
func (s *Sums) FlushAll() error { return s.flush(s.unwritten()) }

// unwritten lists the cached pages whose content the file may lack.
func (s *Sums) unwritten() []int64 {
	return s.cached(func(p *Page) bool { return p.dirty || p.writing })
}

// Sync makes the written pages durable.
func (s *Sums) Sync() error {
	s.syncs.Lock()
	defer s.syncs.Unlock()
	f := s.file.Load()
	if f == nil || !s.unsynced.Load() {
		return s.disk.Err()
	}
	var err error
	if !s.named {
		if err = s.disk.InDir(s.name, vfs.Dir.Sync); errors.Is(err, block.ErrUnavailable) {
			return device.Postponed(err)
		}
	}
	if err == nil {
		s.unsynced.Store(false)
		err = s.disk.SyncData((*f).Datasync)
	}
	if err != nil {
		return s.disk.FailUnlessFull(fmt.Errorf("%s: %w: %w", FileName, device.ErrSync, err))
	}
	s.named = true
	return s.disk.Err()
}

// discard removes pages from the cache, dirty or not.
func (s *Sums) discard(numbers []int64) {
	c := s.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range numbers {
		for s.pages[n] != nil && (s.pages[n].writing || s.pages[n].pins > 0) {
			c.wait()
		}
		if p := s.pages[n]; p != nil {
			c.discard(p)
		}
	}
	c.notify()
}

// Forget discards the checksums of an extent that is not being written, and frees their space. Its
// record must no longer refer to them.
func (s *Sums) Forget(e block.ExtentIndex, legacy bool) error {
	s.discard(s.pagesOf(e))
	defer s.discard(s.pagesOf(e)) // a snapshot may load pages meanwhile
	f := s.file.Load()
	if stored := s.coverage.MarkUncovered(e, legacy); f == nil || !stored && !s.reserved.Load() {
		return nil
	}
	return s.disk.FailOnIOError(device.OnlyIO((*f).PunchHole(s.Layout.First(e)*index.PageSize, s.Layout.PerExtent*index.PageSize)))
}

// Touch loads pages, which makes the uncertain ones dirty.
func (s *Sums) Touch(numbers []int64) error {
	for _, n := range numbers {
		p, err := s.cache.pin(fromDevice, s, n)
		if err != nil {
			return err
		}
		s.cache.unpin(p)
	}
	return nil
}

// TouchUncertain loads the uncertain pages of an extent, so that the next checkpoint rewrites them.
func (s *Sums) TouchUncertain(e block.ExtentIndex) error {
	return s.Touch(s.coverage.UncertainPagesOf(e))
}

// New returns the checksums of the image in a directory, without a file.
func New(d *device.Device, cache *Cache, name string, coverage *index.Coverage) *Sums {
	return &Sums{
		disk: d, cache: cache, name: name, coverage: coverage, Layout: index.NewPageLayout(d.Geometry),
		pages: map[int64]*Page{}, creating: device.NewTurn(), syncs: device.NewTurn(),
	}
}

// Unchanged reports whether a page was at most read since its extent was allocated.
func (s *Sums) Unchanged(number int64) bool {
	s.cache.mu.Lock()
	p := s.pages[number]
	changed := p != nil && (p.dirty || p.writing)
	s.cache.mu.Unlock()
	return !changed && s.coverage.Origin(number) == index.Origin{}
}

// SetOn turns verification on or off. The index must be summing while it is on.
func (s *Sums) SetOn(on bool) { s.verifies.Store(on) }

// File returns head.sum, or nil if it does not exist.
func (s *Sums) File() vfs.File {
	if f := s.file.Load(); f != nil {
		return *f
	}
	return nil
}

// CreateForReserve returns head.sum, which it creates if necessary, so that the caller can give
// space to pages that are not stored.
func (s *Sums) CreateForReserve() (vfs.File, error) {
	s.creating.Lock()
	defer s.creating.Unlock()
	f, err := s.create()
	if err == nil {
		s.reserved.Store(true)
	}
	return f, err
}

// FlushExtent writes the dirty pages of an extent.
func (s *Sums) FlushExtent(e block.ExtentIndex) error { return s.flush(s.pagesOf(e)) }

// DiscardAll removes the image's pages from the cache, dirty or not.
func (s *Sums) DiscardAll() { s.discard(s.cached(func(*Page) bool { return true })) }

// Resume stores the checksums that a killed process had in memory, and leaves only the blocks that it
// was writing uncertain. No page may be cached. A page that a full disk refuses stays uncertain.
func (s *Sums) Resume(r *device.Remains) error {
	for _, number := range s.coverage.AdoptRemains(r) {
		if err := s.resumePage(r, number); device.Unless(err, block.ErrNoSpace) != nil {
			return err
		}
	}
	return device.Unless(s.Sync(), block.ErrNoSpace) // a power cut must not bring back a verdict that the process had ended
}

func (s *Sums) resumePage(r *device.Remains, number int64) error {
	start, end := s.Layout.Span(number)
	slot, writing := r.Page(number), r.Writing.Overlapping(grid.Range{Off: start, End: end})
	if slot == nil && len(writing) == 0 {
		s.coverage.MarkCurrent(number)
		return nil
	}
	p, o := new(StoredPage), s.coverage.Origin(number)
	switch {
	case slot != nil:
		*p = slot.Data
	case o.Stored:
		if err := s.readStored(p, number); err != nil {
			return err
		}
		p.Salvage(number, Interrupted)
	default:
		p.Reset(BlankState(o.Legacy))
	}
	p.distrustWithin(writing, s.Layout, number, index.Everywhere, o.Witnesses)
	return s.write(number, p)
}
