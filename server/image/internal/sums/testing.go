package sums

import "github.com/gabion-storage/gabion/server/vfs"

// This file has what only the tests of the layers above need.

// Occupancy returns the numbers of the cache's pins, of its dirty pages, and of all pages in its
// memory.
func (c *Cache) Occupancy() (pins, dirty, pages int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.pins, c.dirty.length, c.size() + c.unused.length
}

// ForgetCorruption makes the cache count damage again that it has already counted.
func (c *Cache) ForgetCorruption() {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.counted)
}

// ReplaceFile makes the image use another file as its head.sum.
func (s *Sums) ReplaceFile(f vfs.File) { s.file.Store(&f) }
