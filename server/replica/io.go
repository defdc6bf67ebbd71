package replica

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

var _ replicaio.Local = (*Replica)(nil)

// Start starts a read, a mutation or a sync. The disk's scheduler executes it with the other methods
// of this file. It never waits.
func (rep *Replica) Start(r iosched.Request, in *iosched.Batch) { rep.queue.Start(r, in) }

// Reserve takes space credit for io; see image.Image.Reserve.
func (rep *Replica) Reserve(io *block.IO) error {
	img, err := rep.enter(io.Generation)
	if err != nil {
		return err
	}
	defer rep.seat.exit()
	rep.slot.neighbours.use(rep.seat)
	return rep.noteSpace(img.Reserve(io))
}

// TryReserve is a Reserve that never waits for the disk. If it returns false, it had no effect.
func (rep *Replica) TryReserve(io *block.IO) bool {
	img, err := rep.enter(io.Generation)
	if err != nil {
		return false // Reserve will report the error
	}
	defer rep.seat.exit()
	rep.slot.neighbours.use(rep.seat)
	return img.TryReserve(io)
}

// Release releases the credit of an io that will not be written. It must follow a successful
// Reserve, which guarantees that the image exists.
func (rep *Replica) Release(io *block.IO) { rep.ticket.Load().img.Release(io) }

// Execute passes a transfer through the fence to the image; see block.Transfer. A read returns the
// errors of Read, and a mutation those of image.Image.Execute.
func (rep *Replica) Execute(t block.Transfer) (accepted bool, err error) {
	if t.Wait == block.WaitForNothing {
		return rep.post(t), nil
	}
	read := t.IO.Op == block.OpRead
	img, err := rep.enter(t.IO.Generation)
	if err != nil {
		if !read {
			rep.Release(t.IO)
		}
		return true, err
	}
	if read {
		rep.slot.neighbours.use(rep.seat)
	}
	began := rep.slot.timing.beginWrite(t.IO)
	accepted, err = img.Execute(t)
	rep.slot.timing.endWrite(began, accepted && err == nil)
	return accepted, rep.endTransfer(read, err)
}

// endTransfer leaves the fence, and returns the result of the transfer.
func (rep *Replica) endTransfer(read bool, err error) error {
	if rep.seat.exit(); read {
		return rep.rangeError(err)
	}
	return rep.noteSpace(err)
}

// Write executes a mutation and always releases its credit.
func (rep *Replica) Write(io *block.IO) error {
	if !io.Op.Mutates() { // Execute would accept a read
		return fmt.Errorf("%w: a %s is not a mutation", block.ErrInvalid, io.Op)
	}
	_, err := rep.Execute(block.Transfer{IO: io})
	return err
}

// Submit starts the operations that Execute has posted; see image.Image.Submit.
func (rep *Replica) Submit(wait bool) { rep.ticket.Load().img.Submit(wait) }

// post reports whether the image has accepted the transfer.
func (rep *Replica) post(t block.Transfer) bool {
	img, err := rep.enter(t.IO.Generation)
	if err != nil {
		return false // the repetition with WaitForAll reports the error
	}
	rep.slot.neighbours.use(rep.seat)
	p := postings.Get().(*posted)
	p.replica, p.read, p.done = rep, t.IO.Op == block.OpRead, t.Done
	if t.Done = p; t.Commit {
		p.commitTo, p.began = img, rep.slot.timing.flush.Begin(latency.Now())
	} else {
		p.began = rep.slot.timing.beginWrite(t.IO)
	}
	if accepted, _ := img.Execute(t); accepted {
		return true
	}
	p.endTiming(false)
	p.free()
	rep.seat.exit()
	return false
}

// posted is an asynchronous operation that has passed the fence.
type posted struct {
	replica  *Replica
	read     bool
	commitTo *image.Image // set in a commit, which is timed as a sync
	done     block.Completion
	began    latency.Instant // 0: it is not timed
}

var postings = sync.Pool{New: func() any { return new(posted) }}

// Complete implements block.Completion.
func (p *posted) Complete(err error) {
	err = p.replica.endTransfer(p.read, err)
	p.endTiming(err == nil)
	p.done.Complete(err)
}

func (p *posted) endTiming(succeeded bool) {
	if timing := &p.replica.slot.timing; p.commitTo != nil {
		// A commit that has not synced the image leaves the figure to the sync that follows.
		timing.flush.End(p.began, latency.Now(), succeeded && p.commitTo.TrySync())
	} else {
		timing.endWrite(p.began, succeeded)
	}
}

// Settle implements block.Completion.
func (p *posted) Settle() {
	p.done.Settle()
	p.free()
}

func (p *posted) free() {
	*p = posted{}
	postings.Put(p)
}

// Read fills p from off. ErrIO and ErrCorrupt concern this range only;
// ErrUnavailable: the instance has ended.
func (rep *Replica) Read(g block.Generation, p []byte, off int64) error {
	img, err := rep.enter(g)
	if err != nil {
		return err
	}
	rep.slot.neighbours.use(rep.seat)
	return rep.endTransfer(true, img.ReadAt(p, off))
}

// rangeError separates an error in the range from a failure of the whole disk, which says nothing
// about the range.
func (rep *Replica) rangeError(err error) error {
	if err == nil || rep.disk.Err() == nil {
		return err
	}
	return rep.wrap("read", fmt.Errorf("%w: %v", block.ErrUnavailable, err))
}

// Sync makes every write completed before the call durable.
func (rep *Replica) Sync(_ context.Context, g block.Generation) error {
	img, err := rep.enter(g)
	if err != nil {
		return err
	}
	defer rep.seat.exit()
	began := rep.slot.timing.flush.Begin(latency.Now())
	err = img.Sync()
	rep.slot.timing.flush.End(began, latency.Now(), err == nil)
	return rep.noteSpace(err)
}

// TrySync reports whether Sync would succeed with nothing to do. It never waits.
func (rep *Replica) TrySync(g block.Generation) bool {
	img, err := rep.enter(g)
	if err != nil {
		return false // Sync will report the error
	}
	defer rep.seat.exit()
	return img.TrySync()
}

// timing measures a disk: each sync and probe, and the first write after each tick of its prober.
// The other writes pay one atomic load.
type timing struct {
	due                 atomic.Bool
	write, flush, probe latency.Meter
}

// beginWrite returns the time if io is a write that is to be timed, and otherwise 0.
func (t *timing) beginWrite(io *block.IO) latency.Instant {
	if io.Op == block.OpWrite && t.due.Load() && t.due.Swap(false) {
		return t.write.Begin(latency.Now())
	}
	return 0
}

// endWrite takes the result of beginWrite. If nothing was written, the next attempt is timed
// instead, so that the figure does not favour the writes that need not wait.
func (t *timing) endWrite(began latency.Instant, written bool) {
	if began == 0 {
		return
	}
	t.write.End(began, latency.Now(), written)
	if !written {
		t.due.Store(true)
	}
}

func (t *timing) read() latency.Figures {
	now := latency.Now()
	return latency.Figures{Write: t.write.Read(now), Flush: t.flush.Read(now), Probe: t.probe.Read(now)}
}

// A disk counts as shared for sharedFor after it changed volumes minChanges times within that long.
// An occasional request is not worth a neighbour's throughput.
const (
	sharedFor  = time.Second
	minChanges = 4
)

// neighbours notices when several volumes use one disk at a time. A volume that has the disk to
// itself pays two atomic loads per request. The zero value is ready to use.
type neighbours struct {
	used    atomic.Bool          // since the last call of active
	last    atomic.Pointer[seat] // of the latest request
	changes atomic.Uint64        // of last
	// Times are in nanoseconds of the wall clock. A step of it costs at most one wrong second.
	changedAt atomic.Int64 // when changes last reached a multiple of minChanges
	sharedAt  atomic.Int64 // when it last did so within sharedFor of the previous time; 0: long ago
}

// use records a request to a replica.
func (n *neighbours) use(s *seat) {
	if !n.used.Load() {
		n.used.Store(true)
	}
	if n.last.Load() == s {
		return
	}
	if n.last.Swap(s) == nil || n.changes.Add(1)%minChanges != 0 {
		return
	}
	now := time.Now().UnixNano()
	if recent(n.changedAt.Swap(now), now) {
		n.sharedAt.Store(now)
	}
}

// active reports whether any volume has used the disk since the previous call.
func (n *neighbours) active() bool { return n.used.Swap(false) }

func (n *neighbours) shared() bool {
	at := n.sharedAt.Load()
	if at == 0 {
		return false
	}
	return recent(at, time.Now().UnixNano()) || !n.sharedAt.CompareAndSwap(at, 0)
}

func recent(at, now int64) bool { return time.Duration(now-at).Abs() < sharedFor }

// Shared reports whether several volumes have kept using the disk within the last second.
// Their primaries then keep little data in flight.
func (rep *Replica) Shared() bool { return rep.slot.neighbours.shared() }
