package device

import (
	"sync"

	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The sizes of buffers.
const (
	BounceSize  = 1 << 20   // bytes of one aligned buffer
	bounceCount = 8         // buffers per disk; further callers wait
	zerosSize   = 256 << 10 // bytes per write when zero-filling a range
)

// MaxBounce is the longest asynchronous read through a bounce buffer, in bytes. Data for clients
// follows a reply header in memory, so it is never aligned.
const MaxBounce = 32 << 10

var bounces = sync.Pool{New: func() any { b := vfs.AlignedBuffer(MaxBounce); return &b }}

// Buffers is a bounded pool of aligned buffers. An operation holds only one
// at a time, so waiting for a buffer cannot deadlock.
type Buffers struct {
	slots chan struct{}
	pool  sync.Pool
	Zeros func() []byte // never written
}

// newBuffers returns an empty pool.
func newBuffers() *Buffers {
	return &Buffers{
		slots: make(chan struct{}, bounceCount),
		pool:  sync.Pool{New: func() any { b := vfs.AlignedBuffer(BounceSize); return &b }},
		Zeros: sync.OnceValue(func() []byte { return vfs.AlignedBuffer(zerosSize) }),
	}
}

// Get waits for a buffer of BounceSize bytes; Put must follow.
func (b *Buffers) Get() *[]byte {
	b.slots <- struct{}{}
	return b.pool.Get().(*[]byte)
}

// GetFor is Get for the blocks of one range. A short range gets a small buffer, and never waits.
func (b *Buffers) GetFor(off int64, length int) *[]byte {
	if grid.Up(off+int64(length))-grid.Down(off) <= MaxBounce {
		return bounces.Get().(*[]byte)
	}
	return b.Get()
}

// Put returns a buffer of Get or GetFor.
func (b *Buffers) Put(p *[]byte) {
	if len(*p) == MaxBounce {
		bounces.Put(p)
		return
	}
	b.pool.Put(p)
	<-b.slots
}

// SmallBuffer returns an aligned buffer of MaxBounce bytes without waiting; FreeSmall must follow.
func SmallBuffer() *[]byte { return bounces.Get().(*[]byte) }

// FreeSmall returns a buffer of SmallBuffer.
func FreeSmall(p *[]byte) { bounces.Put(p) }
