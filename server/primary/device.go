package primary

import (
	"slices"
	"sync"
	"sync/atomic"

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
