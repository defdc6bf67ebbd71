package image

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// sums is an image's head.sum, and its pages in the disk's cache.
type sums struct {
	disk   *device
	cache  *sumCache
	name   string // of the image's directory
	index  *index
	layout sumLayout

	verifies atomic.Bool // checksums are on; this implies index.summing

	pages map[int64]*cachedPage // guarded by the cache's mu

	// file is nil until the first page is written. creating is held to create it, and to write the
	// first pages of a bit of slot.paged.
	file     atomic.Pointer[vfs.File]
	creating turn
	reserved atomic.Bool // preallocation may have given space to pages that are not stored
	unsynced atomic.Bool
	syncs    turn
	named    bool // the file's name is known to be durable; guarded by syncs
}

// on reports whether reads are verified and writes are summed.
func (s *sums) on() bool { return s.verifies.Load() }

// open opens an existing head.sum. A missing file only damages the pages that it should have.
func (s *sums) open(dir vfs.Dir) error {
	f, err := dir.Open(sumFile, 0)
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	s.file.Store(&f)
	s.unsynced.Store(true) // a killed process may have written it
	if s.disk.cacheUntrusted() {
		return f.Evict()
	}
	return nil
}

// close discards the cached pages and closes the file. No operation may be running.
func (s *sums) close() {
	s.DiscardAll()
	if f := s.file.Load(); f != nil {
		_ = (*f).Close()
	}
}

// cached lists the numbers of the cached pages that match, in order.
func (s *sums) cached(match func(*cachedPage) bool) (numbers []int64) {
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

func (s *sums) isCached(number int64) bool {
	s.cache.mu.Lock()
	defer s.cache.mu.Unlock()
	return s.pages[number] != nil
}

// streamPages is the size of the aligned batches in which sequential requests read pages.
const streamPages = 32

// prefetch makes the kernel read the pages of a range that are not cached. It blocks like
// fromPageCache.
func (s *sums) prefetch(off, length int64) {
	f := s.file.Load()
	for n, last := s.layout.page(off), s.layout.page(off+length-1); f != nil && n <= last; n++ {
		if s.isCached(n) || !s.index.origin(n).stored {
			continue
		}
		pages := int64(1)
		if start, _ := s.layout.span(n); off <= start && s.isCached(n-1) {
			pages = streamPages - n%streamPages // StartRead bypasses the kernel's own read-ahead
		}
		vfs.StartRead(*f, n*pageSize, pages*pageSize)
	}
}

// pagesOf lists the numbers of an extent's pages.
func (s *sums) pagesOf(e block.ExtentIndex) []int64 {
	numbers := make([]int64, s.layout.perExtent)
	for n := range numbers {
		numbers[n] = s.layout.first(e) + int64(n)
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
func (s *sums) read(p *cachedPage, source pageSource) (pageFound, error) {
	o := s.index.origin(p.number)
	if o.witnesses != nil && source != fromDevice {
		return pageMissed, nil
	}
	found := pageIntact
	if o.stored {
		if source == fromDevice {
			if err := s.readStored(p); err != nil {
				return pageMissed, err
			}
		} else if source == fromMemory || !s.tryRead(p) {
			return pageMissed, nil
		}
		lost := destroyed
		if o.uncertain {
			lost = interrupted
		}
		if intact := p.data.salvage(p.number, lost); !intact && !o.uncertain {
			found = pageDamaged
			s.disk.log.Warn("a page of head.sum is damaged; its checksums will be rebuilt", "disk_id", s.disk.name,
				"volume_id", s.name, "offset", p.start, "length", p.end-p.start)
		}
	} else {
		p.data.reset(blankState(o.legacy))
	}
	if !o.uncertain {
		return found, nil
	}
	p.data.distrust(s.layout, p.number, o.regions, o.witnesses)
	return pageUncertain, nil
}

// tryRead copies a page from the kernel's page cache. It leaves errors to readStored.
func (s *sums) tryRead(p *cachedPage) bool {
	f := s.file.Load()
	if f == nil {
		return false
	}
	n, err := (*f).TryReadAt(p.data[:], p.number*pageSize)
	return err == nil && n == pageSize
}

// readStored reads a page from the file. What is missing or unreadable becomes zeros, which are
// never valid.
func (s *sums) readStored(p *cachedPage) error {
	f := s.file.Load()
	if f == nil {
		clear(p.data[:])
		return nil
	}
	err := readUpTo(*f, p.data[:], p.number*pageSize)
	if errors.Is(err, block.ErrIO) {
		s.disk.noteReadError(err)
		clear(p.data[:])
		return nil
	}
	return err
}

// write stores a page, without a sync. Any error but ErrNoSpace has ended the instance.
func (s *sums) write(number int64, p *sumPage) error {
	if err := s.disk.Err(); err != nil {
		return err
	}
	p.seal(number)
	var err error
	if f := s.file.Load(); f != nil && s.index.origin(number).stored {
		_, err = (*f).WriteAt(p[:], number*pageSize)
	} else {
		err = s.writeFirst(number, p)
	}
	s.unsynced.Store(true)
	if err != nil {
		return s.disk.failUnlessFull(fmt.Errorf("%s: %w", sumFile, err))
	}
	s.index.stored(number)
	return nil
}

// writeFirst writes a page together with the others that share its bit of slot.paged.
func (s *sums) writeFirst(number int64, p *sumPage) error {
	s.creating.Lock()
	defer s.creating.Unlock()
	f, err := s.create()
	if err != nil {
		return postponed(err)
	}
	l, o := s.layout, s.index.origin(number)
	if !o.stored && l.perBit > 1 {
		blank := new(sumPage)
		blank.reset(blankState(o.legacy))
		for _, other := range s.pagesOf(l.extentOf(number)) {
			if other == number || l.bit(other) != l.bit(number) {
				continue
			}
			blank.seal(other)
			if _, err := f.WriteAt(blank[:], other*pageSize); err != nil {
				return err
			}
		}
	}
	if _, err := f.WriteAt(p[:], number*pageSize); err != nil {
		return err
	}
	s.unsynced.Store(true)
	s.index.stored(number) // before another first writer looks
	return nil
}

// create returns the file, creating it if necessary. Called with creating held.
func (s *sums) create() (vfs.File, error) {
	if f := s.file.Load(); f != nil {
		return *f, nil
	}
	f, err := s.disk.openFile(s.name, sumFile, vfs.Create)
	if err == nil {
		s.file.Store(&f)
	}
	return f, err
}

// flush writes those of the pages that are dirty, and waits for those that are being written.
func (s *sums) flush(numbers []int64) error {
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

// flushAll writes all dirty pages, without a sync.
func (s *sums) flushAll() error {
	return s.flush(s.cached(func(p *cachedPage) bool { return p.dirty || p.writing }))
}

// sync makes the written pages durable.
func (s *sums) sync() error {
	s.syncs.Lock()
	defer s.syncs.Unlock()
	f := s.file.Load()
	if f == nil || !s.unsynced.Load() {
		return s.disk.Err()
	}
	var err error
	if !s.named {
		if err = s.disk.inDir(s.name, vfs.Dir.Sync); errors.Is(err, block.ErrUnavailable) {
			return postponed(err)
		}
	}
	if err == nil {
		s.unsynced.Store(false)
		err = s.disk.queue.runData((*f).Datasync)
	}
	if err != nil {
		return s.disk.failUnlessFull(fmt.Errorf("%s: %w: %w", sumFile, errSync, err))
	}
	s.named = true
	return s.disk.Err()
}

// discard removes pages from the cache, dirty or not.
func (s *sums) discard(numbers []int64) {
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

// forget discards the checksums of an extent that is not being written, and frees their space. Its
// record must no longer refer to them.
func (s *sums) forget(e block.ExtentIndex, legacy bool) error {
	s.discard(s.pagesOf(e))
	defer s.discard(s.pagesOf(e)) // a snapshot may load pages meanwhile
	f := s.file.Load()
	if stored := s.index.uncovered(e, legacy); f == nil || !stored && !s.reserved.Load() {
		return nil
	}
	return s.disk.failOnIOError(onlyIO((*f).PunchHole(s.layout.first(e)*pageSize, s.layout.perExtent*pageSize)))
}

// allocated returns the space that the file takes, in bytes.
func (s *sums) allocated() (int64, error) {
	f := s.file.Load()
	if f == nil {
		return 0, nil
	}
	info, err := (*f).Stat()
	return info.Allocated, err
}

// touch loads pages, which makes the uncertain ones dirty.
func (s *sums) touch(numbers []int64) error {
	for _, n := range numbers {
		p, err := s.cache.pin(fromDevice, s, n)
		if err != nil {
			return err
		}
		s.cache.unpin(p)
	}
	return nil
}

// touchUncertain loads the uncertain pages of an extent, so that the next checkpoint rewrites them.
func (s *sums) touchUncertain(e block.ExtentIndex) error { return s.touch(s.index.uncertainPagesOf(e)) }

// newSums returns the checksums of the image in a directory, without a file.
func newSums(d *device, cache *sumCache, name string, x *index) *sums {
	return &sums{
		disk: d, cache: cache, name: name, index: x, layout: newSumLayout(d.geometry),
		pages: map[int64]*cachedPage{}, creating: newTurn(), syncs: newTurn(),
	}
}

// unchanged reports whether a page was at most read since its extent was allocated.
func (s *sums) unchanged(number int64) bool {
	s.cache.mu.Lock()
	p := s.pages[number]
	changed := p != nil && (p.dirty || p.writing)
	s.cache.mu.Unlock()
	return !changed && s.index.origin(number) == origin{}
}

// setOn turns verification on or off. The index must be summing while it is on.
func (s *sums) setOn(on bool) { s.verifies.Store(on) }

// File returns head.sum, or nil if it does not exist.
func (s *sums) File() vfs.File {
	if f := s.file.Load(); f != nil {
		return *f
	}
	return nil
}

// createForReserve returns head.sum, which it creates if necessary, so that the caller can give space to
// pages that are not stored.
func (s *sums) createForReserve() (vfs.File, error) {
	s.creating.Lock()
	defer s.creating.Unlock()
	f, err := s.create()
	if _, ok := f.(vfs.Preallocator); ok {
		s.reserved.Store(true)
	}
	return f, err
}

// flushExtent writes the dirty pages of an extent.
func (s *sums) flushExtent(e block.ExtentIndex) error { return s.flush(s.pagesOf(e)) }

// DiscardAll removes the image's pages from the cache, dirty or not.
func (s *sums) DiscardAll() { s.discard(s.cached(func(*cachedPage) bool { return true })) }
