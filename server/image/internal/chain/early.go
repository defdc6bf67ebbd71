package chain

import (
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file reads the blocks of the next batch during the present one; see "Early reads" in DESIGN.md.

const smallEarlyRead = 128 << 10

var smallBuffers = newPool(smallEarlyRead)

// earlyRead is the result of one ReadEarly.
type earlyRead struct {
	parts   []Blocks // their blocks are sound
	changes uint64   // the chain's, when the blocks were known to be needed
	buffer  *Blocks
	pool    *sync.Pool
}

// earlyReads has at most batchBytes of buffers.
type earlyReads []earlyRead

// ReadEarly reads blocks that are known to need a Save, without waiting for the running batch. A Save
// must follow, and reports any error. Only one call may run at a time.
func (c *Chain) ReadEarly(base Base, list []Range) {
	needed, read := c.planEarly(list)
	if len(needed) == 0 {
		return
	}
	read.buffer = read.pool.Get().(*Blocks)
	place := packed(*read.buffer)
	for _, r := range needed {
		read.parts = append(read.parts, place(r))
	}
	if base.Read(read.parts) != nil {
		read.parts = nil
	}
	read.parts = slices.DeleteFunc(read.parts, func(part Blocks) bool { return slices.ContainsFunc(part.Found, unsound) })
	c.mu.Lock()
	defer c.mu.Unlock()
	c.early = append(c.early, read)
}

// planEarly returns the first needed parts of some ranges that fit into the memory for early reads.
func (c *Chain) planEarly(list []Range) (needed []Range, read earlyRead) {
	c.mu.Lock()
	defer c.mu.Unlock()
	limit, size := c.early.largestBuffer(), int64(0)
	for _, r := range list {
		for _, part := range c.bitmaps.neededIn(r.Clip(Range{End: r.Off + limit - size}), c.dir.ExtentSize) {
			needed, size = append(needed, part), size+part.Len()
		}
	}
	read = earlyRead{changes: c.changes.Load(), pool: batchBuffers}
	if size <= smallEarlyRead {
		read.pool = smallBuffers
	} else if size <= block.MaxFill {
		read.pool = buffers
	}
	return needed, read
}

// largestBuffer returns the size of the largest buffer that may still be added, or 0.
func (s earlyReads) largestBuffer() int64 {
	left := int64(batchBytes)
	for _, read := range s {
		left -= int64(len(read.buffer.Data))
	}
	for _, size := range []int64{batchBytes, block.MaxFill, smallEarlyRead} {
		if size <= left {
			return size
		}
	}
	return 0
}

// fill completes those of a batch's parts that were read at the chain's present count of changes,
// and returns the others.
func (s earlyReads) fill(parts []Blocks, changes uint64) (rest []Blocks) {
	if len(s) == 0 {
		return parts
	}
	known := make(map[Range]Blocks, len(parts))
	for _, read := range s {
		for n := 0; read.changes == changes && n < len(read.parts); n++ {
			known[read.parts[n].Range()] = read.parts[n]
		}
	}
	for _, part := range parts {
		if early, ok := known[part.Range()]; ok {
			copy(part.Data, early.Data)
			copy(part.Found, early.Found)
		} else {
			rest = append(rest, part)
		}
	}
	return rest
}

func (s earlyReads) free() {
	for _, read := range s {
		read.pool.Put(read.buffer)
	}
}
