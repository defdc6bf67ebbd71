package primary

import (
	"sync"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// A read or write of the page cache runs on the submitting goroutine, although a slow disk can block
// it. Copying costs less than a handoff, especially while the payload is in this CPU's cache, and
// concurrent writers would only queue for the file's lock. IOs above inlineSize go to workers. So do
// all IOs after a Submit has spent inlineTime, because a slow disk benefits from concurrency.
const (
	inlineTime = 4 * time.Millisecond
	inlineSize = 1 << 20
)

// inline holds the IOs that the goroutine in Submit executes itself although they may block. It
// starts them after the rest of its batch is reported or handed off. If it stalls, handOff takes
// over the remaining IOs, so a slow disk delays only its own requests.
type inline struct {
	// These fields belong to the goroutine: the stream that called Submit, whether that stream was
	// asked for permission to block, and when the permission ends. Outside Submit, stream is nil
	// and all IOs that may block go to workers.
	stream block.Stream
	asked  bool
	until  time.Time

	handOff func() // passed to Stream.Blocking; bound once to avoid allocation

	mu   sync.Mutex // handOff runs on another goroutine, possibly late
	todo []*IO      // todo[next:] has not started
	next int
	done []*IO // completed but not yet reported
}

// begin is called at the start of a Submit, and with nil at its end.
func (l *inline) begin(s block.Stream) { l.stream, l.asked, l.until = s, false, time.Time{} }

// put queues an IO for doInline, or returns false if it is not eligible.
func (l *inline) put(io *IO) bool {
	if l.stream == nil || io.Op != block.OpWrite && io.Op != block.OpRead || io.Length > inlineSize {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.todo = append(l.todo, io)
	return true
}

// take returns the next IO, or nil.
func (l *inline) take() *IO {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.next == len(l.todo) {
		l.todo, l.next = l.todo[:0], 0
		return nil
	}
	io := l.todo[l.next]
	l.todo[l.next] = nil
	l.next++
	return io
}

// mayWait reports whether the goroutine may wait for the page cache, or a disk.
func (l *inline) mayWait() bool {
	if l.stream == nil {
		return false
	}
	now := time.Now()
	if !l.asked {
		l.asked = true
		if l.stream.Blocking(l.handOff) {
			l.until = now.Add(inlineTime)
		}
	}
	return now.Before(l.until)
}

func (l *inline) did(io *IO) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.done = append(l.done, io)
}

// report moves the completed IOs to finished.
func (l *inline) report(finished []*IO) []*IO {
	l.mu.Lock()
	defer l.mu.Unlock()
	finished = append(finished, l.done...)
	clear(l.done)
	l.done = l.done[:0]
	return finished
}

// doInline submits the posted IOs and executes the queued ones while it is allowed to block. It
// passes the rest to workers.
func (v *volume) doInline(s *scratch) {
	l := &s.inline
	if s.posted != nil {
		s.submit(l.mayWait())
	}
	for io := l.take(); io != nil; io = l.take() {
		if syncsInline(io) && l.mayWait() {
			io.Copy.Tag.(*lane).sync.callAfter(io)
			continue
		}
		done := false
		switch {
		case !l.mayWait():
		case io.Op == block.OpRead:
			done, io.Err = io.Member.TryRead(io.Generation, io.Data, io.Offset)
		default:
			done, io.Err = io.Member.WriteCached(&io.IO)
		}
		if done || io.Err != nil {
			l.did(io)
		} else {
			io.Copy.Tag.(*lane).put(io)
		}
	}
	s.finished = l.report(s.finished)
}

// handOff passes a stalled goroutine's unstarted IOs to workers and reports its completed ones.
func (v *volume) handOff(l *inline) {
	for io := l.take(); io != nil; io = l.take() {
		io.Copy.Tag.(*lane).put(io)
	}
	s := v.scratchPool.Get().(*scratch)
	s.finished = l.report(s.finished)
	v.finish(s)
	v.scratchPool.Put(s)
}
