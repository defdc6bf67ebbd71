package primary

import (
	"errors"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// run starts the IOs of a request.
func (v *volume) run(op *core.Op, s *scratch) {
	if r := op.Req; r.Op == block.OpRead {
		if op.Resumed() || r.Data != nil || r.Stream.TryReadBuffer(r) { // it may have waited for its buffer
			v.read(op, s)
		} else {
			s.unbuffered = append(s.unbuffered, op)
		}
		return
	}
	if !v.armed(faultpoint.PrimaryWrite) {
		// Only a stream's own goroutine may wait. Any other serves more volumes.
		if failed, err := reserve(op, s, s.ofStream); !errors.Is(err, errMustWait) {
			v.write(op, failed, err, s)
			return
		}
	}
	v.spawn(func(s *scratch) {
		failed, err := 0, v.hit(faultpoint.PrimaryWrite)
		if err == nil {
			failed, err = reserve(op, s, true)
		}
		v.write(op, failed, err, s)
	})
}

// read fills the buffer of a read.
func (v *volume) read(op *core.Op, s *scratch) {
	r := op.Req
	for i := range op.IOs {
		io := &op.IOs[i]
		io.Data = r.Data[io.Offset-r.Offset:][:io.Length]
	}
	start(op, s)
}

var errMustWait = errors.New("reserving space would wait for a disk")

// reserve reserves space for all IOs of a mutation, or for none. With an error it returns the index
// of the IO that caused it.
func reserve(op *core.Op, s *scratch, wait bool) (failed int, err error) {
	for i := range op.IOs {
		io := &op.IOs[i]
		if err = io.Replica.Tag.(*lane).reserve(io, s, wait); err != nil {
			for j := range i {
				op.IOs[j].Handle.Release(&op.IOs[j].IO)
			}
			return i, err
		}
	}
	return 0, nil
}

// reserve reserves space for one IO. Only one thread of a lane waits for its disk.
func (l *lane) reserve(io *core.IO, s *scratch, wait bool) error {
	switch {
	case io.Handle.TryReserve(&io.IO):
		return nil
	case !wait:
		return errMustWait
	}
	s.batch.Submit() // its IOs may be for other disks
	l.reserving.Lock()
	defer l.reserving.Unlock()
	return io.Handle.Reserve(&io.IO)
}

// write starts the IOs of a mutation. If reserve has returned an error for the IO at index failed, it
// finishes them all unexecuted.
func (v *volume) write(op *core.Op, failed int, err error, s *scratch) {
	if err == nil {
		start(op, s)
		return
	}
	op.IOs[failed].Err, op.Undone = err, true
	for i := range op.IOs {
		s.finished = append(s.finished, &op.IOs[i])
	}
}

// start starts the IOs of an op, the remote ones first because they take longest. The op may be
// reused as soon as its last IO has started.
func start(op *core.Op, s *scratch) {
	ios, left := op.IOs, len(op.IOs)
	for _, remote := range [...]bool{true, false} {
		for i := 0; i < len(ios) && left > 0; i++ {
			io := &ios[i]
			if io.Remote() != remote {
				continue
			}
			left--
			if io.Replica == nil { // a read of an unallocated range
				clear(io.Data)
				s.finished = append(s.finished, io)
			} else {
				io.Replica.Tag.(*lane).start(io, &s.batch)
			}
		}
	}
}

// lane is the driver's state for one replica. It starts the replica's IOs and syncs, and reports
// their results to the core in batches.
type lane struct {
	v    *volume
	rep  *core.Replica
	sync laneSync

	meters, diskMeters *replicaMeters // a guest shares its host's

	reserving sync.Mutex // held while a reservation waits for the disk

	results *results // shared by guest and host, since a replica handle settles each batch only once
}

// results holds a lane's free completion records, and the completed IOs and syncs not yet reported
// to the core.
type results struct {
	mu       sync.Mutex
	free     *completion
	finished []*core.IO
	synced   []*laneSync
}

// completion is the block.Completion of one IO. It can be reused right after Complete, even before
// Settle, because Settle uses only the lane.
type completion struct {
	lane *lane // never changes
	io   *core.IO
	next *completion
}

var _ block.Completion = (*completion)(nil)

func newLane(v *volume, rep *core.Replica) *lane {
	l := &lane{v: v, rep: rep, results: new(results), meters: new(replicaMeters)}
	l.diskMeters = v.m.meters.of(rep.Disk, func() *replicaMeters { return new(replicaMeters) })
	if host := rep.Host(); host != nil {
		l.results, l.meters = host.Tag.(*lane).results, host.Tag.(*lane).meters
	}
	l.sync.lane = l
	return l
}

// start starts an IO whose space is reserved, with its early sync if possible.
func (l *lane) start(io *core.IO, in *iosched.Batch) {
	r := iosched.Request{Context: l.v.ctx, IO: &io.IO, Reserved: io.Op.Mutates(), Done: l.completion(io)}
	if io.EarlySync && l.sync.chain() {
		io.Chained, r.Synced = true, &l.sync
	}
	io.Handle.Start(r, in)
}

func (l *lane) completion(io *core.IO) *completion {
	q := l.results
	q.mu.Lock()
	defer q.mu.Unlock()
	c := q.free
	if c == nil {
		c = &completion{lane: l}
	} else {
		q.free, c.next = c.next, nil
	}
	c.io = io
	return c
}

// Complete implements block.Completion.
func (c *completion) Complete(err error) {
	q := c.lane.results
	q.mu.Lock()
	defer q.mu.Unlock()
	c.io.Err = err
	q.finished = append(q.finished, c.io)
	c.io, c.next, q.free = nil, q.free, c
}

// Settle implements block.Completion.
func (c *completion) Settle() { c.lane.report() }

// report reports all completed IOs and syncs to the core in one batch.
func (l *lane) report() {
	v, q := l.v, l.results
	s := v.scratchPool.Get().(*scratch)
	q.mu.Lock()
	s.finished = append(s.finished, q.finished...)
	clear(q.finished)
	s.synced = append(s.synced, q.synced...)
	q.finished, q.synced = q.finished[:0], q.synced[:0]
	q.mu.Unlock()
	if len(s.finished)+len(s.synced) > 0 {
		v.work.Add()
		v.mu.Lock()
		v.pump(s)
		v.work.Done()
	}
	v.scratchPool.Put(s)
}

// laneSync is the sync of one replica, and its block.Completion. The core runs at most one at a time.
type laneSync struct {
	lane  *lane
	io    block.IO
	err   error // the result, until it is reported
	began latency.Instant
}

// start executes SyncReplica.
func (y *laneSync) start(in *iosched.Batch) {
	v := y.lane.v
	y.begin()
	y.io = block.IO{Op: block.OpFlush, Generation: v.core.Generation()}
	replica, r := y.lane.rep.Handle, iosched.Request{Context: v.ctx, IO: &y.io, Done: y}
	if v.armed(faultpoint.PrimaryFlush) {
		go y.startAfterFault(replica, r)
		return
	}
	replica.Start(r, in)
}

func (y *laneSync) startAfterFault(replica replicaio.Replica, r iosched.Request) {
	if err := y.lane.v.hit(faultpoint.PrimaryFlush); err != nil {
		y.Complete(err)
		y.Settle()
		return
	}
	replica.Start(r, nil)
}

// chain makes this the sync that starts with a write. If it returns false, it has done nothing.
func (y *laneSync) chain() bool {
	if y.lane.v.armed(faultpoint.PrimaryFlush) { // only start has the fault point
		return false
	}
	y.begin()
	return true
}

// begin starts the timing that Complete ends, and the count that report ends.
func (y *laneSync) begin() {
	y.lane.v.work.Add()
	y.began = y.lane.meters.flush.Begin(latency.Now())
}

// Complete implements block.Completion.
func (y *laneSync) Complete(err error) {
	y.lane.timeSync(y.began, err == nil)
	q := y.lane.results
	q.mu.Lock()
	defer q.mu.Unlock()
	y.err = err
	q.synced = append(q.synced, y)
}

// Settle implements block.Completion.
func (y *laneSync) Settle() { y.lane.report() }

// report passes the result to the core; the volume's mu is held.
func (y *laneSync) report() {
	v := y.lane.v
	v.core.Synced(y.lane.rep, y.err)
	v.work.Done()
}

var _ block.Completion = (*laneSync)(nil)
