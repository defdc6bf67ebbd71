package primary

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// device is one stream's handle on a volume. It implements block.Device.
type device struct {
	v      *volume
	stream block.Stream
	conn   core.Conn    // owned by the core
	answer chan error   // the result of Connect; capacity 1
	limits block.Limits // as the stream knows them; guarded by the volume's mu

	// pending counts uncompleted requests. Disconnect sets closing before it reads pending, and
	// complete reads closing after it reaches 0, so no wakeup is lost.
	pending atomic.Int64
	closing atomic.Bool
	zero    chan struct{} // capacity 1

	// Reads that wait for their buffers. One goroutine per stream serves them in order.
	mu        sync.Mutex
	reads     []*core.Op
	buffering bool
	buffer    func()
}

func newDevice(v *volume, s block.Stream, n name) *device {
	d := &device{v: v, stream: s, answer: make(chan error, 1), zero: make(chan struct{}, 1)}
	d.conn = core.Conn{Stream: s, Epoch: n.epoch, Number: n.session, Tag: d}
	if n.session == 0 {
		d.conn.Attempt = s.NextAttempt()
	} else {
		d.conn.Patient = s.Patient()
	}
	d.buffer = d.runBuffer
	return d
}

// Info implements block.Device.
func (d *device) Info() block.Info {
	return d.v.ask(func(c *core.Core) block.Info { return c.Info(&d.conn) })
}

// Submit implements block.Device.
func (d *device) Submit(batch []*block.Request) { d.SubmitIn(nil, batch) }

// ForLoops implements block.Device.
func (d *device) ForLoops() block.LoopDevice { return d }

// SubmitIn is Submit in a round of an event loop, unless in is nil. It then never waits for a disk,
// and the round starts the IOs together with those of other volumes.
func (d *device) SubmitIn(in *round.Round, batch []*block.Request) {
	d.pending.Add(int64(len(batch)))
	v := d.v
	s := v.scratchPool.Get().(*scratch)
	if s.ofStream = in == nil; s.ofStream {
		s.batch.Begin(d.stream)
	} else {
		s.batch.BeginIn(in)
	}
	v.mu.Lock()
	if v.core.Throttles() {
		v.core.Now(clock.Boot())
	}
	if l := v.core.Limits(); l != d.limits {
		d.announce(l)
	}
	for _, r := range batch {
		r.Slot = d
		v.core.Submit(&d.conn, r)
	}
	v.pump(s)
	s.batch.End()
	s.ofStream = false
	v.scratchPool.Put(s)
}

// complete hands a request back to its stream.
func complete(r *block.Request) {
	d := r.Slot.(*device)
	r.Slot = nil
	r.Stream.Complete(r)
	if d.pending.Add(-1) == 0 && d.closing.Load() {
		select {
		case d.zero <- struct{}{}:
		default:
		}
	}
}

// Disconnect implements block.Device.
func (d *device) Disconnect() {
	d.v.event(func(c *core.Core) { c.Disconnect(&d.conn) })
	d.closing.Store(true)
	for d.pending.Load() != 0 {
		<-d.zero
	}
}

// deferRead passes a started read to the stream's buffer goroutine, so that a client that does not
// consume its replies delays only itself.
func (d *device) deferRead(op *core.Op) {
	d.mu.Lock()
	d.reads = append(d.reads, op)
	start := !d.buffering
	if start {
		d.buffering = true
		d.v.work.Add()
	}
	d.mu.Unlock()
	if start {
		go d.buffer()
	}
}

func (d *device) runBuffer() {
	defer d.v.work.Done()
	s := d.v.scratchPool.Get().(*scratch)
	for {
		d.mu.Lock()
		if len(d.reads) == 0 {
			d.buffering = false
			d.mu.Unlock()
			d.v.scratchPool.Put(s)
			return
		}
		op := d.reads[0]
		d.reads = slices.Delete(d.reads, 0, 1)
		d.mu.Unlock()
		if err := d.stream.ReadBuffer(op.Req); err != nil {
			op.Err = core.ErrConnClosed
		}
		for i := range op.IOs { // the core starts the read again
			s.finished = append(s.finished, &op.IOs[i])
		}
		d.v.finish(s)
	}
}

// Status implements block.Device. Like a read it waits for leases, but it waits neither for
// replicas nor in the range lock. It reports blocked ranges, and ranges being written, as data.
func (d *device) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	first := len(dst)
	for length > 0 && len(dst)-first < limit {
		p := d.v.locate(off, off+length)
		from := len(dst)
		switch {
		case p.Unallocated:
			dst = append(dst, block.Status{Length: p.Length, Hole: true, Zero: true})
		case p.Handle == nil:
			dst = append(dst, block.Status{Length: p.Length})
		default:
			more, err := p.Handle.Status(dst, off, p.Length, limit-(len(dst)-first))
			if err != nil { // report data; a read will discover the failure
				more = append(dst[:from], block.Status{Length: p.Length})
			}
			dst = more
		}
		covered := int64(0)
		for _, s := range dst[from:] {
			covered += s.Length
		}
		if covered <= 0 || covered > p.Length {
			return dst[:first], fmt.Errorf("%w: a block status query for %d bytes returned %d bytes", block.ErrIO, p.Length, covered)
		}
		short := covered < p.Length // the replica has done as much work as one request may cause
		if p.Handle != nil {
			// A write may have started meanwhile.
			stable := d.v.ask(func(c *core.Core) int64 { return c.Stable(off, covered, p.Handle) })
			dst, covered = shorten(dst, covered-stable), stable
			if covered == 0 {
				continue
			}
		}
		if from > first && from < len(dst) && sameKind(dst[from-1], dst[from]) {
			dst[from-1].Length += dst[from].Length
			dst = slices.Delete(dst, from, from+1)
		}
		if short {
			break
		}
		off += covered
		length -= covered
	}
	return dst, nil
}

// shorten removes excess bytes from the end of the range that dst describes.
func shorten(dst []block.Status, excess int64) []block.Status {
	for excess > 0 {
		last := &dst[len(dst)-1]
		if last.Length > excess {
			last.Length -= excess
			break
		}
		excess -= last.Length
		dst = dst[:len(dst)-1]
	}
	return dst
}

func sameKind(a, b block.Status) bool { return a.Hole == b.Hole && a.Zero == b.Zero }

// locate calls Core.Look, and waits briefly if a lease must be obtained first.
func (v *volume) locate(off, end int64) (p core.Stretch) {
	t := time.NewTimer(briefWait)
	defer t.Stop()
	for {
		var callDone chan struct{}
		v.event(func(c *core.Core) {
			if p = c.Look(off, end); p.Asked {
				if v.callDone == nil {
					v.callDone = make(chan struct{})
				}
				callDone = v.callDone
			}
		})
		if callDone == nil {
			return p
		}
		select {
		case <-callDone:
		case <-t.C:
			return p
		}
	}
}

// notifyCallDone wakes locate after a call to a replica or to the metadata service has returned.
func (v *volume) notifyCallDone() {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.callDone != nil {
		close(v.callDone)
		v.callDone = nil
	}
}
