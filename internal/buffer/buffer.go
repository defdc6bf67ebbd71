// Package buffer pools memory for requests and replies in flight.
package buffer

import (
	"math/bits"
	"sync"
)

const (
	minClass = 12 // 4 KiB: a multiple of every block, and aligned to it (see Pools.Get)
	maxClass = 25 // 32 MiB: block.MaxPayload
)

// Buffer is memory of one size class.
type Buffer struct {
	Data []byte // its length is a power of two
	// For the buffer's owner, initially 0: the bytes handed out, and the references to them.
	Used, Refs int
}

// Pools provides buffers whose sizes are powers of two. Free buffers are kept in sync.Pools, so an
// idle process releases them. The zero value is ready to use, and it is safe for concurrent use.
type Pools struct{ classes [maxClass + 1]sync.Pool }

// classOf is the smallest class that holds n bytes, 0 < n ≤ block.MaxPayload.
func classOf(n int) int { return max(minClass, bits.Len(uint(n-1))) }

// SizeOf is how long a buffer for n bytes is.
func SizeOf(n int64) int64 { return 1 << classOf(int(n)) }

// Get returns a buffer of at least n bytes, 0 < n ≤ block.MaxPayload, with undefined content. Its
// memory is aligned to 4 KiB, for direct I/O: the allocator places objects of these sizes at
// multiples of the page or of their own size.
func (p *Pools) Get(n int) *Buffer {
	class := classOf(n)
	if b, ok := p.classes[class].Get().(*Buffer); ok {
		return b
	}
	return &Buffer{Data: make([]byte, 1<<class)}
}

// Put returns a buffer to the pool. It ignores nil.
func (p *Pools) Put(b *Buffer) {
	if b != nil {
		b.Used, b.Refs = 0, 0
		p.classes[classOf(len(b.Data))].Put(b)
	}
}
