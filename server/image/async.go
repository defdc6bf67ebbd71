package image

import (
	"sync"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// posted is an asynchronous disk operation.
type posted struct {
	img    *Image
	io     *block.IO
	quick  quickWrite       // a read uses only its pages
	bounce *[]byte          // aligned buffer for a read into unaligned memory, or nil
	done   block.Completion // nil: a goroutine retries synchronously and reports the result

	succeeded bool // the transfer, and the checksums so far
	missed    bool // the pages were not cached
	miss      miss

	// Its place in a stepQueue.
	step func(*posted)
	next *posted
}

var postings = sync.Pool{New: func() any { return new(posted) }}

// Submit starts the operations that Post queued. If wait is set it may block on the disk, which is
// faster when the caller has no other work.
func (i *Image) Submit(wait bool) {
	if i.logged != nil {
		return
	}
	if i.history() != nil {
		i.saves.start(i)
	}
	i.sums.lookups.start(i.disk, 1, wait) // first, because a lone transfer is synchronous
	i.img.Submit(wait)
}

// Post queues an asynchronous ReadAt or Write for the next Submit. It requires a direct disk and
// whole blocks; a write must also use aligned memory and go to dirty regions. If Post
// returns false it had no effect, and a write's credit is still held. Otherwise c is completed and
// settled once, from another goroutine or in Submit.
func (i *Image) Post(w *block.IO, c block.Completion) bool {
	if !i.disk.direct || i.logged != nil || w.Offset%grid.Grain != 0 || w.Length%grid.Grain != 0 || !i.sums.canHold(w.Offset, w.Length) || i.enter() != nil {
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
		p.bounce = smallBuffer()
		data = (*p.bounce)[:len(data)]
	}
	p.missed = !i.sums.hold(&p.quick.pages, w.Offset, w.Length)
	begun := p.transfer(vfs.File.PostRead, data)
	if !begun {
		p.quick.pages.release()
	}
	return begun
}

func (p *posted) write() bool {
	i, w := p.img, p.io
	if !vfs.Aligned(w.Data) {
		return false
	}
	if state := i.registerQuick(&p.quick, w); state != ready {
		if state == unsaved {
			i.saves.put(p)
		}
		return state == unsaved
	}
	p.missed = !i.sums.holdFor(&p.quick)
	begun := !p.quick.pages.anyCondemned(w.Offset, w.Offset+w.Length) && p.transfer(vfs.File.PostWrite, w.Data)
	if !begun {
		i.endQuick(&p.quick)
	}
	return begun
}

// transfer queues the I/O of the data, and after a miss also the lookup of the pages.
func (p *posted) transfer(post func(vfs.File, []byte, int64, block.Completion) bool, data []byte) bool {
	if !p.missed {
		return post(p.img.img, data, p.io.Offset, p)
	}
	p.miss.pending.Store(2)
	begun := post(p.img.img, data, p.io.Offset, p)
	if begun {
		p.img.sums.lookups.put(p, (*posted).lookUp)
	}
	return begun
}

// Complete implements block.Completion.
func (p *posted) Complete(err error) {
	if p.succeeded = err == nil; p.succeeded && p.bounce != nil {
		copy(p.io.Data, *p.bounce)
	}
	if p.missed && (p.miss.pending.Load() > 1 || !p.miss.found) {
		p.miss.early = true // Settle joins, because p must not be freed before that call
		return
	}
	p.applySums(&p.quick.pages)
	p.finish()
}

// applySums verifies a read or records a write, as far as the pages cover it.
func (p *posted) applySums(pages *held) {
	w := p.io
	if w.Op == block.OpRead {
		p.succeeded = p.succeeded && pages.readable(w.Data, w.Offset)
		return
	}
	if p.missed && pages.anyCondemned(w.Offset, w.Offset+w.Length) {
		p.succeeded = false // ending a verdict needs syncs
	}
	pages.wrote(w, p.succeeded)
}

// finish completes the operation, or repeats it on the blocking path. settle must follow.
func (p *posted) finish() {
	i, w, c := p.img, p.io, p.done
	if w.Op == block.OpRead {
		p.quick.pages.release()
	} else if i.endQuick(&p.quick); p.succeeded {
		i.disk.space.give(credit(w), true)
	}
	i.leave()
	if p.succeeded {
		c.Complete(nil)
		return
	}
	p.done = nil
	i.repeat(w, c)
}

// repeat executes a posted operation on the blocking path.
func (i *Image) repeat(w *block.IO, c block.Completion) {
	i.disk.spawn(func() {
		if w.Op == block.OpRead {
			c.Complete(i.ReadAt(w.Data, w.Offset))
		} else {
			c.Complete(i.Write(w))
		}
		c.Settle()
	})
}

// Settle implements block.Completion.
func (p *posted) Settle() {
	if p.miss.early {
		p.join()
	} else {
		p.settle()
	}
}

func (p *posted) settle() {
	if p.done != nil {
		p.done.Settle()
	}
	p.free()
}

func (p *posted) free() {
	if p.bounce != nil {
		freeSmall(p.bounce)
	}
	*p = posted{}
	postings.Put(p)
}
