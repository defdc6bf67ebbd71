package sums

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// The sizes of the cache.
const (
	cachedPageCost = index.PageSize + 256 // bytes of memory, with the bookkeeping
	minCachedPages = 8                    // per disk
)

// Budget is a limit on the memory for checksums, which its open disks share evenly.
type Budget struct {
	pages int64
	disks atomic.Int64
}

// NewBudget returns a budget of so many bytes.
func NewBudget(bytes int64) *Budget { return &Budget{pages: bytes / cachedPageCost} }

// Cache holds the checksum pages of one disk's images.
type Cache struct {
	budget *Budget
	wake   chan struct{} // capacity 1: many pages are dirty

	// mu guards the rest, all cached pages and Sums.pages. It is never held across I/O, nor
	// together with the index's mutex.
	mu           sync.Mutex
	changed      sync.Cond // a page was loaded, written or unpinned
	waiters      int
	clean, dirty pageList // the least recently used first
	unused       pageList // vacated for a load that gave up
	pins         int

	totals  Totals
	counted map[corruption]bool // the latest corrupt blocks
}

// corruption identifies the damage to a block, in every image that shares the block.
type corruption struct {
	offset          int64
	expected, found uint32
}

// maxCounted bounds Cache.counted.
const maxCounted = 1024

// countCorrupt counts damage once, so that one bad block in many snapshots does not look like a
// disk that keeps corrupting. Called with mu held.
func (c *Cache) countCorrupt(what corruption) {
	if c.counted[what] {
		return
	}
	if c.counted == nil || len(c.counted) == maxCounted {
		c.counted = map[corruption]bool{}
	}
	c.counted[what] = true
	c.totals.CorruptBlocks++
}

// Page is a page of head.sum in memory.
type Page struct {
	data       *StoredPage
	shared     *device.Slot // holds data, unless the disk has no shadow
	owner      *Sums
	number     int64
	start, end int64 // the range that it covers

	pins    int
	dirty   bool
	loading bool
	writing bool
	// noticed has a bit for each block that was counted as corrupt.
	noticed    [sumsPerPage / 64]uint64
	prev, next *Page
}

type pageList struct {
	head, tail *Page
	length     int
}

func (l *pageList) push(p *Page) {
	p.prev, p.next = l.tail, nil
	if l.tail == nil {
		l.head = p
	} else {
		l.tail.next = p
	}
	l.tail = p
	l.length++
}

func (l *pageList) remove(p *Page) {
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
func (l *pageList) oldestIdle() *Page {
	p := l.head
	for p != nil && (p.pins > 0 || p.writing) {
		p = p.next
	}
	return p
}

// NewCache returns an empty cache, which does not count in its budget until Open.
func NewCache(budget *Budget) *Cache {
	c := &Cache{budget: budget, wake: make(chan struct{}, 1)}
	c.changed.L = &c.mu
	return c
}

func (c *Cache) capacity() int {
	return int(max(minCachedPages, c.budget.pages/max(1, c.budget.disks.Load())))
}

func (c *Cache) size() int { return c.clean.length + c.dirty.length }

func (c *Cache) full() bool { return c.size()+c.unused.length >= c.capacity() }

func (c *Cache) list(p *Page) *pageList {
	if p.dirty {
		return &c.dirty
	}
	return &c.clean
}

func (c *Cache) wait() {
	c.waiters++
	c.changed.Wait()
	c.waiters--
}

// unlocked releases mu during io. It also takes it back after a panic, for the callers' deferred
// unlocks.
func (c *Cache) unlocked(io func()) {
	c.mu.Unlock()
	defer c.mu.Lock()
	io()
}

func (c *Cache) notify() {
	if c.waiters > 0 {
		c.changed.Broadcast()
	}
}

// setDirty also makes the page the most recently used. Called with mu held.
func (c *Cache) setDirty(p *Page, dirty bool) {
	if dirty && !p.dirty && p.shared != nil {
		p.owner.coverage.TracePage(p.shared, p.number)
	}
	c.list(p).remove(p)
	p.dirty = dirty
	c.list(p).push(p)
}

// discard removes a page that is not in use. Called with mu held.
func (c *Cache) discard(p *Page) {
	c.list(p).remove(p)
	delete(p.owner.pages, p.number)
	if p.shared != nil {
		p.owner.disk.FreeSlot(p.shared)
		p.data, p.shared = nil, nil
	}
}

// provide gives a vacant page the memory for its content.
func (p *Page) provide(d *device.Device) {
	if p.data != nil {
		return
	}
	if p.shared = d.TakeSlot(); p.shared != nil {
		p.data = (*StoredPage)(&p.shared.Data)
	} else {
		p.data = new(StoredPage)
	}
}

// vacant returns a page that is in no list, or nil if all are dirty or in use. Called with mu held.
func (c *Cache) vacant() *Page {
	capacity := c.capacity()
	if c.full() && c.dirty.length > capacity/2 {
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
	var p *Page
	for c.size() >= capacity {
		if p = c.clean.oldestIdle(); p == nil {
			return nil
		}
		c.discard(p)
	}
	if p == nil {
		if p = c.unused.head; p == nil {
			return new(Page)
		}
		c.unused.remove(p)
	}
	*p = Page{data: p.data}
	return p
}

// PageSource says how far a caller goes for a page that is not cached.
type PageSource uint8

// The sources of a page.
const (
	FromMemory    PageSource = iota // only a page that was never stored; this never blocks
	FromPageCache                   // waits for no transfer, but can block on a hung device
	fromDevice
)

// pin returns a page, which stays cached until unpin. Only fromDevice waits for the page or for
// room; the other sources yield nil instead.
func (c *Cache) pin(source PageSource, s *Sums, number int64) (*Page, error) {
	wait := source == fromDevice
	c.mu.Lock()
	defer c.mu.Unlock()
	if !wait && c.pins >= c.capacity()/2 { // leave pages for the callers that cannot give up
		return nil, nil
	}
	for {
		p := s.pages[number]
		if p != nil && !p.loading {
			c.totals.CacheHits++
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
func (c *Cache) load(p *Page, s *Sums, number int64, source PageSource) (*Page, error) {
	p.owner, p.number, p.pins, p.loading = s, number, 1, true
	p.start, p.end = s.Layout.Span(number)
	p.provide(s.disk)
	s.pages[number] = p
	c.clean.push(p)
	var found pageFound
	var err error
	c.unlocked(func() { found, err = s.read(p, source) })
	defer c.notify()
	p.loading = false
	if found == pageMissed {
		c.discard(p)
		*p = Page{data: p.data}
		c.unused.push(p)
		return nil, err
	}
	c.totals.CacheMisses++
	c.pins++
	if found == pageDamaged {
		c.totals.DamagedPages++
	}
	c.setDirty(p, found == pageUncertain)
	return p, nil
}

func (c *Cache) unpin(p *Page) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p.pins--
	c.pins--
	c.notify()
}

// evict makes room by writing a dirty page. If the disk is full, it drops the page instead, as a
// crash would. Called with mu held, which it releases meanwhile.
func (c *Cache) evict(p *Page) error {
	err := c.writeBack(p, true)
	if !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	if p.pins == 0 {
		c.discard(p)
	}
	return nil
}

var pageCopies = sync.Pool{New: func() any { return new(StoredPage) }}

// writeBack writes a dirty page that is not being written. If expendable is set and the disk is
// full, the stored page becomes uncertain, so that this one can be dropped. Called with mu held,
// which it releases meanwhile.
func (c *Cache) writeBack(p *Page, expendable bool) error {
	content := pageCopies.Get().(*StoredPage)
	defer pageCopies.Put(content)
	*content, p.writing = *p.data, true
	c.setDirty(p, false)
	var err error
	c.unlocked(func() {
		if err = p.owner.write(p.number, content); expendable && errors.Is(err, block.ErrNoSpace) {
			p.owner.coverage.MarkPageUncertain(p.number)
		}
	})
	if p.writing = false; err != nil {
		c.setDirty(p, true)
	}
	c.notify()
	return err
}

// Trim writes the oldest dirty pages of a full cache until a quarter are left, and gives up the
// pages that exceed the capacity.
func (c *Cache) Trim() error {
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

// Totals holds a disk's totals about checksums. Only CacheBytes can fall.
type Totals struct {
	CorruptBlocks  uint64 // blocks that did not match their checksum
	RepairedBlocks uint64 // bad blocks that were overwritten or found to be right
	DamagedPages   uint64 // pages of checksum files that were damaged, other than by a crash
	ReadErrors     uint64 // reads that the device failed; the disk counts these, not the cache
	CacheHits      uint64 // lookups of checksum pages
	CacheMisses    uint64
	CacheBytes     uint64 // the present size of the disk's part of the cache
}

// Add returns the sum of the totals. CacheBytes is that of later.
func (n Totals) Add(later Totals) Totals {
	later.CorruptBlocks += n.CorruptBlocks
	later.RepairedBlocks += n.RepairedBlocks
	later.DamagedPages += n.DamagedPages
	later.ReadErrors += n.ReadErrors
	later.CacheHits += n.CacheHits
	later.CacheMisses += n.CacheMisses
	return later
}

// Totals returns the counts so far.
func (c *Cache) Totals() Totals {
	c.mu.Lock()
	defer c.mu.Unlock()
	t := c.totals
	t.CacheBytes = uint64(c.size()) * cachedPageCost
	return t
}

// Open gives the cache its share of the budget.
func (c *Cache) Open() { c.budget.disks.Add(1) }

// Close returns the cache's share of the budget.
func (c *Cache) Close() { c.budget.disks.Add(-1) }

// Dirty signals that the cache is full and mostly dirty, so that Trim is due.
func (c *Cache) Dirty() <-chan struct{} { return c.wake }

// NoteCorrupt counts a corrupt block whose checksum is not in head.sum.
func (c *Cache) NoteCorrupt(off int64, b block.Inspected) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.countCorrupt(corruption{off, b.Expected, b.Sum})
}
