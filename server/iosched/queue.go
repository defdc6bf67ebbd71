package iosched

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
)

// Request is a read, a mutation or a sync of one replica.
type Request struct {
	// Context must not be nil. When it ends, an operation that has not begun may be dropped.
	Context context.Context
	// IO is in use until Done is completed. OpFlush is a sync, and uses only the generation.
	IO *block.IO
	// Reserved says that the caller has taken a mutation's space credit. The replica releases it.
	Reserved bool
	// Done may be completed before Start returns.
	Done block.Completion
	// Synced, if set, makes a write durable: it receives the result of a sync that follows the write.
	Synced block.Completion
}

// Replica has the ways to execute an operation, among which a Queue chooses. Most methods are those
// of member.Base.
type Replica interface {
	// TryReserve is a Reserve that does not wait. If it returns false, it had no effect.
	TryReserve(io *block.IO) bool
	Reserve(io *block.IO) error
	Release(io *block.IO)

	TryPost(io *block.IO, c block.Completion) bool
	Submit(wait bool)

	// TryCommit is a TryPost that may also make the write durable, before it completes c.
	TryCommit(io *block.IO, c block.Completion) bool
	// TrySync reports, without waiting, whether Sync would succeed with nothing to do.
	TrySync(g block.Generation) bool

	TryRead(g block.Generation, p []byte, off int64) (done bool, err error)
	WriteCached(io *block.IO) (done bool, err error)

	Read(g block.Generation, p []byte, off int64) error
	Write(io *block.IO) error
	Sync(ctx context.Context, g block.Generation) error
}

// Queue starts the operations of one replica. It is safe for concurrent use.
type Queue struct {
	disk    *Scheduler
	replica Replica

	transfers, syncs share // guarded by the disk's mu
}

// Queue returns the queue of a replica on the scheduler's disk.
func (s *Scheduler) Queue(r Replica) *Queue { return &Queue{disk: s, replica: r} }

// Start starts an operation, at the latest when its batch runs. in may be nil. It never waits.
func (q *Queue) Start(r Request, in *Batch) {
	t := q.newTask(r, r.IO.Generation)
	switch t.durable = r.Synced != nil; {
	case r.IO.Op == block.OpFlush:
		t.IO = nil
		q.disk.put(t)
	case !t.tryReserve():
		q.disk.put(t)
	case t.durable && in.keep(t):
	case q.post(t, in):
	case !in.keep(t):
		q.disk.put(t)
	}
}

// post queues a transfer for the kernel. If it returns false, it had no effect.
func (q *Queue) post(t *task, in *Batch) bool {
	kind, length := t.verdict(), t.IO.Length // a posted task may end at any time
	if t.IO.Op != block.OpRead && t.IO.Op != block.OpWrite {
		return false
	}
	post := Replica.TryCommit
	if !t.durable || in.hasCaller() { // a client that has a reader to itself gets its write answered first
		t.beginTiming()
		post = Replica.TryPost
	}
	if !post(q.replica, t.IO, t) {
		return false
	}
	in.add(q, kind, length)
	return true
}
