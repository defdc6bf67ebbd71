package chain

import (
	"errors"
	"io"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

	lru "github.com/hashicorp/golang-lru/v2"
	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Number names a layer, a segment or a journal within its chain. It is never 0.
type Number uint32

func (n Number) String() string { return strconv.FormatUint(uint64(n), 10) }

// copiesOf returns the names of a file that is stored twice.
func copiesOf(name string) []string { return []string{name + ".a", name + ".b"} }

// directory gives access to a chain's files.
type directory struct {
	Config
	last atomic.Uint32 // the highest Number in use
}

func (d *directory) newNumber() Number { return Number(d.last.Add(1)) }

func (d *directory) in(use func(vfs.Dir) error) error {
	dir, err := d.OpenDir()
	if err != nil {
		return err
	}
	defer dir.Close()
	return use(dir)
}

// open returns a file for the caller to release.
func (d *directory) open(name string, flag vfs.Flag) (h *handle, err error) {
	key := fileKey{d, name}
	if h = d.Cache.file(key); h != nil {
		return h, nil
	}
	err = d.in(func(dir vfs.Dir) error {
		f, err := dir.Open(name, flag|d.LogFlags&vfs.ReadOnly)
		if err == nil {
			h = d.Cache.addFile(key, f)
		}
		return err
	})
	return h, err
}

// unlink removes those of the files that exist, without a sync.
func (d *directory) unlink(names []string) error {
	if len(names) == 0 {
		return nil
	}
	defer d.Cache.dropFiles(func(key fileKey) bool { return key.dir == d && slices.Contains(names, key.name) })
	return d.in(func(dir vfs.Dir) error {
		for _, name := range names {
			if err := dir.Unlink(name); err != nil && !errors.Is(err, block.ErrNotFound) {
				return err
			}
		}
		return nil
	})
}

// unlessDamage returns nil if a read has failed because only that part of the file is damaged.
func (d *directory) unlessDamage(err error) error {
	switch {
	case errors.Is(err, block.ErrNotFound), errors.Is(err, io.EOF):
		return nil
	case errors.Is(err, block.ErrIO):
		return d.Device.ReadFailed(err)
	}
	return err
}

// readTwice repeats a read that fails with ErrIO, so that a single error costs no metadata. It
// returns the number of those errors, and otherwise is like unlessDamage.
func (d *directory) readTwice(read func() error) (failures int, err error) {
	for ; failures < 2 && err == nil; failures++ {
		failure := read()
		if err = d.unlessDamage(failure); !errors.Is(failure, block.ErrIO) {
			break
		}
	}
	return failures, err
}

// readPage is readTwice for a page. One that is missing or unreadable becomes zeros, which are not
// valid.
func (d *directory) readPage(name string, flag vfs.Flag, p []byte, off int64) (failures int, err error) {
	return d.readTwice(func() error {
		f, err := d.open(name, flag)
		if err == nil {
			_, err = f.ReadAt(p, off)
			f.release()
		}
		if err != nil {
			clear(p)
		}
		return err
	})
}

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
