package image

import (
	"sync"

	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	bounceSize  = 1 << 20   // bytes of one aligned buffer
	bounceCount = 8         // buffers per disk; further callers wait
	zerosSize   = 256 << 10 // bytes per write when zero-filling a range
)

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

func (b *buffers) put(p *[]byte) {
	b.pool.Put(p)
	<-b.slots
}
