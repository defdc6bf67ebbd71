package chain

import (
	"container/list"
	"sync"

	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	cachedPages = 2048 // of at most 8 KiB, once decoded
	cachedFiles = 256
)

// Cache holds the index pages and open files of a disk's chains. The zero value is ready for use.
type Cache struct {
	mu    sync.Mutex
	pages lru[pageKey, entries]
	files lru[fileKey, *handle]
}

type pageKey struct {
	segment  *segment
	position int
}

type fileKey struct {
	dir  *directory
	name string
}

// handle is an open file, which its last user closes.
type handle struct {
	vfs.File
	cache *Cache
	users int // including the cache; guarded by its mu
}

func (h *handle) release() {
	h.cache.mu.Lock()
	h.users--
	last := h.users == 0
	h.cache.mu.Unlock()
	if last {
		_ = h.Close()
	}
}

// file returns a cached file for the caller to release, or nil.
func (c *Cache) file(key fileKey) *handle {
	c.mu.Lock()
	defer c.mu.Unlock()
	h, ok := c.files.get(key)
	if ok {
		h.users++
	}
	return h
}

func (c *Cache) addFile(key fileKey, f vfs.File) *handle {
	h := &handle{File: f, cache: c, users: 2}
	c.mu.Lock()
	evicted, ok := c.files.put(key, h, cachedFiles)
	c.mu.Unlock()
	if ok {
		evicted.release()
	}
	return h
}

// dropFiles closes the files that match, as soon as they are not in use.
func (c *Cache) dropFiles(match func(fileKey) bool) {
	var dropped []*handle
	c.mu.Lock()
	for key := range c.files.items {
		if match(key) {
			h, _ := c.files.remove(key)
			dropped = append(dropped, h)
		}
	}
	c.mu.Unlock()
	for _, h := range dropped {
		h.release()
	}
}

func (c *Cache) page(key pageKey) (entries, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.pages.get(key)
}

func (c *Cache) addPage(key pageKey, content entries) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pages.put(key, content, cachedPages)
}

// lru is a map that evicts the least recently used item.
type lru[K comparable, V entries | *handle] struct {
	items map[K]lruItem[V]
	order list.List // of keys, the most recently used first
}

type lruItem[V entries | *handle] struct {
	value V
	place *list.Element
}

func (m *lru[K, V]) get(key K) (V, bool) {
	item, ok := m.items[key]
	if ok {
		m.order.MoveToFront(item.place)
	}
	return item.value, ok
}

// put returns the value that it has replaced or evicted, if any.
func (m *lru[K, V]) put(key K, value V, limit int) (evicted V, ok bool) {
	if m.items == nil {
		m.items = map[K]lruItem[V]{}
	}
	if evicted, ok = m.remove(key); len(m.items) == limit {
		evicted, ok = m.remove(m.order.Back().Value.(K))
	}
	m.items[key] = lruItem[V]{value, m.order.PushFront(key)}
	return evicted, ok
}

func (m *lru[K, V]) remove(key K) (V, bool) {
	item, ok := m.items[key]
	if ok {
		m.order.Remove(item.place)
		delete(m.items, key)
	}
	return item.value, ok
}
