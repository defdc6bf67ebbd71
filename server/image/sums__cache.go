package image

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
)

const (
	cachedPageCost = pageSize + 256 // bytes of memory, with the bookkeeping
	minCachedPages = 8              // per disk
)

// cacheBudget is a limit on the memory for checksums, which its open disks share evenly.
type cacheBudget struct {
	pages int64
	disks atomic.Int64
}

// setLimit sets the budget's size in bytes, before its first use.
func (b *cacheBudget) setLimit(bytes int64) { b.pages = bytes / cachedPageCost }

// sumCache holds the checksum pages of one disk's images.
type sumCache struct {
	budget *cacheBudget
	wake   chan struct{} // capacity 1: many pages are dirty

	// mu guards the rest, all cached pages and sums.pages. It is never held across I/O, nor together
	// with index.mu.
	mu           sync.Mutex
	changed      sync.Cond // a page was loaded, written or unpinned
	waiters      int
	clean, dirty pageList // the least recently used first
	unused       pageList // vacated for a load that gave up
	pins         int

	totals  cacheTotals
	counted map[corruption]bool // the latest corrupt blocks
}

// corruption identifies the damage to a block, in every image that shares the block.
type corruption struct {
	offset          int64
	expected, found uint32
}

// maxCounted bounds sumCache.counted.
const maxCounted = 1024

// countCorrupt counts damage once, so that one bad block in many snapshots does not look like a disk
// that keeps corrupting. Called with mu held.
func (c *sumCache) countCorrupt(what corruption) {
	if c.counted[what] {
		return
	}
	if c.counted == nil || len(c.counted) == maxCounted {
		c.counted = map[corruption]bool{}
	}
	c.counted[what] = true
	c.totals.corrupt++
}

// cachedPage is a page of head.sum in memory.
type cachedPage struct {
	data       *sumPage
	owner      *sums
	number     int64
	start, end int64 // the range that it covers

	pins    int
	dirty   bool
	loading bool
	writing bool
	// noticed has a bit for each block that was counted as corrupt.
	noticed    [sumsPerPage / 64]uint64
	prev, next *cachedPage
}

type pageList struct {
	head, tail *cachedPage
	length     int
}

func (l *pageList) push(p *cachedPage) {
	p.prev, p.next = l.tail, nil
	if l.tail == nil {
		l.head = p
	} else {
		l.tail.next = p
	}
	l.tail = p
	l.length++
}

func (l *pageList) remove(p *cachedPage) {
	if p.prev == nil {
		l.head = p.next
	} else {
		p.prev.next = p.next
	}
	if p.next == nil {
		l.tail = p.prev
	} else {
		p.next.prev = p.prev
	}
	l.length--
}

// oldestIdle returns the least recently used page that is not in use, or nil.
func (l *pageList) oldestIdle() *cachedPage {
	p := l.head
	for p != nil && (p.pins > 0 || p.writing) {
		p = p.next
	}
	return p
}

// newSumCache returns an empty cache, which does not count in its budget until Open.
func newSumCache(budget *cacheBudget) *sumCache {
	c := &sumCache{budget: budget, wake: make(chan struct{}, 1)}
	c.changed.L = &c.mu
	return c
}

func (c *sumCache) capacity() int {
	return int(max(minCachedPages, c.budget.pages/max(1, c.budget.disks.Load())))
}

func (c *sumCache) size() int { return c.clean.length + c.dirty.length }

func (c *sumCache) full() bool { return c.size()+c.unused.length >= c.capacity() }

func (c *sumCache) list(p *cachedPage) *pageList {
	if p.dirty {
		return &c.dirty
	}
	return &c.clean
}

func (c *sumCache) wait() {
	c.waiters++
	c.changed.Wait()
	c.waiters--
}

// unlocked releases mu during io. It also takes it back after a panic, for the callers' deferred
// unlocks.
func (c *sumCache) unlocked(io func()) {
	c.mu.Unlock()
	defer c.mu.Lock()
	io()
}

func (c *sumCache) notify() {
	if c.waiters > 0 {
		c.changed.Broadcast()
	}
}

// setDirty also makes the page the most recently used. Called with mu held.
func (c *sumCache) setDirty(p *cachedPage, dirty bool) {
	c.list(p).remove(p)
	p.dirty = dirty
	c.list(p).push(p)
}

// discard removes a page that is not in use. Called with mu held.
func (c *sumCache) discard(p *cachedPage) {
	c.list(p).remove(p)
	delete(p.owner.pages, p.number)
}

// vacant returns a page that is in no list, or nil if all are dirty or in use. Called with mu held.
func (c *sumCache) vacant() *cachedPage {
	capacity := c.capacity()
	if c.full() && c.dirty.length > capacity/2 {
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
	var p *cachedPage
	for c.size() >= capacity {
		if p = c.clean.oldestIdle(); p == nil {
			return nil
		}
		c.discard(p)
	}
	if p == nil {
		if p = c.unused.head; p == nil {
			return &cachedPage{data: new(sumPage)}
		}
		c.unused.remove(p)
	}
	*p = cachedPage{data: p.data}
	return p
}

// pageSource says how far a caller goes for a page that is not cached.
type pageSource uint8

const (
	fromMemory    pageSource = iota // only a page that was never stored; this never blocks
	fromPageCache                   // waits for no transfer, but can block on a hung device
	fromDevice
)

// pin returns a page, which stays cached until unpin. Only fromDevice waits for the page or for
// room; the other sources yield nil instead.
func (c *sumCache) pin(source pageSource, s *sums, number int64) (*cachedPage, error) {
	wait := source == fromDevice
	c.mu.Lock()
	defer c.mu.Unlock()
	if !wait && c.pins >= c.capacity()/2 { // leave pages for the callers that cannot give up
		return nil, nil
	}
	for {
		p := s.pages[number]
		if p != nil && !p.loading {
			c.totals.hits++
			c.setDirty(p, p.dirty)
			p.pins++
			c.pins++
			return p, nil
		}
		if p == nil {
			if free := c.vacant(); free != nil {
				return c.load(free, s, number, source)
			}
		}
		if !wait {
			return nil, nil
		}
		if victim := c.dirty.oldestIdle(); p != nil || victim == nil {
			c.wait()
		} else if err := c.evict(victim); err != nil {
			return nil, err
		}
	}
}

// load fills a vacant page and pins it. Called with mu held, which it releases meanwhile.
func (c *sumCache) load(p *cachedPage, s *sums, number int64, source pageSource) (*cachedPage, error) {
	p.owner, p.number, p.pins, p.loading = s, number, 1, true
	p.start, p.end = s.layout.span(number)
	s.pages[number] = p
	c.clean.push(p)
	var found pageFound
	var err error
	c.unlocked(func() { found, err = s.read(p, source) })
	defer c.notify()
	p.loading = false
	if found == pageMissed {
		c.discard(p)
		*p = cachedPage{data: p.data}
		c.unused.push(p)
		return nil, err
	}
	c.totals.misses++
	c.pins++
	if found == pageDamaged {
		c.totals.damaged++
	}
	c.setDirty(p, found == pageUncertain)
	return p, nil
}

func (c *sumCache) unpin(p *cachedPage) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p.pins--
	c.pins--
	c.notify()
}

// evict makes room by writing a dirty page. If the disk is full, it drops the page instead, as a
// crash would. Called with mu held, which it releases meanwhile.
func (c *sumCache) evict(p *cachedPage) error {
	err := c.writeBack(p, true)
	if !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	if p.pins == 0 {
		c.discard(p)
	}
	return nil
}

var pageCopies = sync.Pool{New: func() any { return new(sumPage) }}

// writeBack writes a dirty page that is not being written. If expendable is set and the disk is
// full, the stored page becomes uncertain, so that this one can be dropped. Called with mu held,
// which it releases meanwhile.
func (c *sumCache) writeBack(p *cachedPage, expendable bool) error {
	content := pageCopies.Get().(*sumPage)
	defer pageCopies.Put(content)
	*content, p.writing = *p.data, true
	c.setDirty(p, false)
	var err error
	c.unlocked(func() {
		if err = p.owner.write(p.number, content); expendable && errors.Is(err, block.ErrNoSpace) {
			p.owner.index.markPageUncertain(p.number)
		}
	})
	if p.writing = false; err != nil {
		c.setDirty(p, true)
	}
	c.notify()
	return err
}

// trim writes the oldest dirty pages of a full cache until a quarter are left, and gives up the
// pages that exceed the capacity.
func (c *sumCache) trim() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.full() && c.dirty.length > c.capacity()/4 {
		p := c.dirty.oldestIdle()
		if p == nil {
			break
		}
		if err := c.writeBack(p, false); err != nil {
			return err
		}
	}
	for p := c.clean.oldestIdle(); p != nil && c.size() > c.capacity(); p = c.clean.oldestIdle() {
		c.discard(p)
	}
	return nil
}

// cacheTotals is what a cache has counted.
type cacheTotals struct {
	hits, misses      uint64 // lookups of pages
	corrupt, repaired uint64 // blocks
	damaged           uint64 // pages
	bytes             uint64 // the present size; only in the result of Totals
}

// Totals returns the counts so far.
func (c *sumCache) Totals() cacheTotals {
	c.mu.Lock()
	defer c.mu.Unlock()
	t := c.totals
	t.bytes = uint64(c.size()) * cachedPageCost
	return t
}

// Open gives the cache its share of the budget.
func (c *sumCache) Open() { c.budget.disks.Add(1) }

// Close returns the cache's share of the budget.
func (c *sumCache) Close() { c.budget.disks.Add(-1) }

// Dirty signals that the cache is full and mostly dirty, so that trim is due.
func (c *sumCache) Dirty() <-chan struct{} { return c.wake }

// noteCorrupt counts a corrupt block whose checksum is not in head.sum.
func (c *sumCache) noteCorrupt(off int64, b block.Inspected) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.countCorrupt(corruption{off, b.Expected, b.Sum})
}
