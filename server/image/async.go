package image

import (
	"sync"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// posted is an asynchronous disk operation.
type posted struct {
	img    *Image
	io     *block.IO
	quick  quickWrite       // a read uses only its pages
	bounce *[]byte          // aligned buffer for a read into unaligned memory, or nil
	done   block.Completion // nil: a goroutine retries synchronously and reports the result
}

// maxBounce is the longest asynchronous read through a bounce buffer, in bytes. Data for clients
// follows a reply header in memory, so it is never aligned.
const maxBounce = 32 << 10

var bounces = sync.Pool{New: func() any { b := vfs.AlignedBuffer(maxBounce); return &b }}

var postings = sync.Pool{New: func() any { return new(posted) }}

// Submit starts the operations that Post queued. If wait is set it may block on the disk, which is
// faster when the caller has no other work.
func (i *Image) Submit(wait bool) { i.img.Submit(wait) }

// Post queues an asynchronous ReadAt or Write for the next Submit. It requires a direct disk and
// whole blocks; a write must also use aligned memory and meet the conditions of TryWrite. If Post
// returns false it had no effect, and a write's credit is still held. Otherwise c is completed and
// settled once, from another goroutine or in Submit.
func (i *Image) Post(w *block.IO, c block.Completion) bool {
	if i.disk.mode != Direct || w.Offset%grain != 0 || w.Length%grain != 0 || i.enter() != nil {
		return false
	}
	p := postings.Get().(*posted)
	p.img, p.io, p.done = i, w, c
	if w.Op == block.OpRead && p.read() || w.Op != block.OpRead && p.write() {
		return true
	}
	p.free()
	i.leave()
	return false
}

func (p *posted) read() bool {
	i, w := p.img, p.io
	if i.disk.fault.Armed(faultpoint.DiskRead, i.name) || i.checkRead("read", w.Offset, w.Length) != nil {
		return false
	}
	data := w.Data
	if !vfs.Aligned(data) {
		if len(data) > maxBounce {
			return false
		}
		p.bounce = bounces.Get().(*[]byte)
		data = (*p.bounce)[:len(data)]
	}
	if !i.sums.hold(&p.quick.pages, w.Offset, w.Length) {
		return false
	}
	begun := i.img.PostRead(data, w.Offset, p)
	if !begun {
		p.quick.pages.release()
	}
	return begun
}

func (p *posted) write() bool {
	i, w := p.img, p.io
	if !vfs.Aligned(w.Data) || !i.beginQuick(&p.quick, w) {
		return false
	}
	begun := i.img.PostWrite(w.Data, w.Offset, p)
	if !begun {
		i.endQuick(&p.quick)
	}
	return begun
}

// Complete implements block.Completion.
func (p *posted) Complete(err error) {
	i, w, c := p.img, p.io, p.done
	done := err == nil
	if w.Op == block.OpRead {
		if done && p.bounce != nil {
			copy(w.Data, *p.bounce)
		}
		done = done && p.quick.pages.readable(w.Data, w.Offset)
		p.quick.pages.release()
	} else {
		p.quick.pages.wrote(w, done)
		if i.endQuick(&p.quick); done {
			i.disk.space.give(credit(w), true)
		}
	}
	i.leave()
	if done {
		c.Complete(nil)
		return
	}
	p.done = nil
	go func() {
		if w.Op == block.OpRead {
			c.Complete(i.ReadAt(w.Data, w.Offset))
		} else {
			c.Complete(i.Write(w))
		}
		c.Settle()
	}()
}

// Settle implements block.Completion.
func (p *posted) Settle() {
	if p.done != nil {
		p.done.Settle()
	}
	p.free()
}

func (p *posted) free() {
	if p.bounce != nil {
		bounces.Put(p.bounce)
	}
	*p = posted{}
	postings.Put(p)
}
