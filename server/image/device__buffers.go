package image

import (
	"sync"

	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	bounceSize  = 1 << 20   // bytes of one aligned buffer
	bounceCount = 8         // buffers per disk; further callers wait
	zerosSize   = 256 << 10 // bytes per write when zero-filling a range
)

// maxBounce is the longest asynchronous read through a bounce buffer, in bytes. Data for clients
// follows a reply header in memory, so it is never aligned.
const maxBounce = 32 << 10

var bounces = sync.Pool{New: func() any { b := vfs.AlignedBuffer(maxBounce); return &b }}

// buffers is a direct disk's pool of bounce buffers for unaligned I/O. An operation holds only one
// at a time, so waiting for a buffer cannot deadlock.
type buffers struct {
	slots chan struct{}
	pool  sync.Pool
	zeros func() []byte // never written
}

func newBuffers() *buffers {
	return &buffers{
		slots: make(chan struct{}, bounceCount),
		pool:  sync.Pool{New: func() any { b := vfs.AlignedBuffer(bounceSize); return &b }},
		zeros: sync.OnceValue(func() []byte { return vfs.AlignedBuffer(zerosSize) }),
	}
}

func (b *buffers) get() *[]byte {
	b.slots <- struct{}{}
	return b.pool.Get().(*[]byte)
}

// getFor is get for the blocks of one range. A short range gets a small buffer, and never waits.
func (b *buffers) getFor(off int64, length int) *[]byte {
	if grid.Up(off+int64(length))-grid.Down(off) <= maxBounce {
		return bounces.Get().(*[]byte)
	}
	return b.get()
}

func (b *buffers) put(p *[]byte) {
	if len(*p) == maxBounce {
		bounces.Put(p)
		return
	}
	b.pool.Put(p)
	<-b.slots
}

// smallBuffer returns an aligned buffer of maxBounce bytes without waiting; freeSmall must follow.
func smallBuffer() *[]byte { return bounces.Get().(*[]byte) }

// freeSmall returns a buffer of smallBuffer.
func freeSmall(p *[]byte) { bounces.Put(p) }

// InUse returns the number of large buffers that are taken.
func (b *buffers) InUse() int { return len(b.slots) }
