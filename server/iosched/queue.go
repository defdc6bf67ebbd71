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

// Replica executes the operations of a Queue. Package replica documents the methods.
type Replica interface {
	// TryReserve is a Reserve that does not wait. If it returns false, it had no effect.
	TryReserve(io *block.IO) bool
	Reserve(io *block.IO) error
	Release(io *block.IO)

	Execute(t block.Transfer) (accepted bool, err error)
	Submit(wait bool)

	// TrySync reports, without waiting, whether Sync would succeed with nothing to do.
	TrySync(g block.Generation) bool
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
	commit := t.durable && !in.hasCaller() // a client that has a reader to itself gets its write answered first
	if !commit {
		t.beginTiming()
	}
	posted, _ := q.replica.Execute(block.Transfer{IO: t.IO, Wait: block.WaitForNothing, Done: t, Commit: commit})
	if posted {
		in.add(q, kind, length)
	}
	return posted
}
