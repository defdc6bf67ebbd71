package chain

import (
	"sync"

	lru "github.com/hashicorp/golang-lru/v2"
	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	cachedPages = 2048 // of at most 8 KiB, once decoded
	cachedFiles = 256
)

// Cache holds the index pages and open files of a disk's chains.
type Cache struct {
	pages *lru.Cache[pageKey, entries]

	mu    sync.Mutex
	files *simplelru.LRU[fileKey, *handle]
}

// NewCache returns an empty cache.
func NewCache() *Cache {
	pages, _ := lru.New[pageKey, entries](cachedPages) // both fail only without a positive size
	files, _ := simplelru.NewLRU[fileKey, *handle](cachedFiles, nil)
	return &Cache{pages: pages, files: files}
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
	h, ok := c.files.Get(key)
	if ok {
		h.users++
	}
	return h
}

func (c *Cache) addFile(key fileKey, f vfs.File) *handle {
	h := &handle{File: f, cache: c, users: 2}
	c.mu.Lock()
	evicted, ok := c.files.Peek(key) // of a concurrent open
	if !ok && c.files.Len() == cachedFiles {
		_, evicted, ok = c.files.RemoveOldest()
	}
	c.files.Add(key, h)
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
	for _, key := range c.files.Keys() {
		if match(key) {
			h, _ := c.files.Peek(key)
			c.files.Remove(key)
			dropped = append(dropped, h)
		}
	}
	c.mu.Unlock()
	for _, h := range dropped {
		h.release()
	}
}
