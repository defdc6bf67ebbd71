package iosched

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/latency"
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

// task is a started Request, and the block.Completion of a posted transfer. In a sync, IO is nil.
type task struct {
	Request
	queue      *Queue
	generation block.Generation // IO belongs to the caller again when a write's sync begins
	durable    bool             // it is a durable write, or the sync of one
	began      latency.Instant  // of a transfer that may clear a verdict; otherwise 0
	next       *task
}

var tasks = sync.Pool{New: func() any { return new(task) }}

func (q *Queue) newTask(r Request, g block.Generation) *task {
	t := tasks.Get().(*task)
	t.Request, t.queue, t.generation = r, q, g
	return t
}

func (t *task) free() {
	*t = task{}
	tasks.Put(t)
}

// tryReserve reports whether a transfer has all the credit that it needs.
func (t *task) tryReserve() bool {
	if t.IO.Op == block.OpRead || t.Reserved {
		return true
	}
	t.Reserved = t.queue.replica.TryReserve(t.IO)
	return t.Reserved
}

// verdict returns the disk's verdict on the kind of the transfer.
func (t *task) verdict() *verdict {
	if t.IO.Op == block.OpRead {
		return &t.queue.disk.reads
	}
	return &t.queue.disk.mutations
}

// beginTiming times the transfer only if the disk counts as slow, so a quick disk pays nothing.
func (t *task) beginTiming() {
	if t.began = 0; t.verdict().slow.Load() {
		t.began = latency.Now()
	}
}

// endTiming must precede the transfer's completion.
func (t *task) endTiming(err error) {
	if t.began != 0 && err == nil && quick(time.Duration(latency.Now()-t.began), t.IO.Length) {
		t.verdict().set(false)
	}
}

// Complete implements block.Completion.
func (t *task) Complete(err error) {
	t.endTiming(err)
	t.Done.Complete(err)
	if !t.durable {
		return
	}
	if t.queue.replica.TrySync(t.generation) {
		t.Synced.Complete(nil)
		return
	}
	sync := t.queue.newTask(Request{Context: t.Context, Done: t.Synced}, t.generation)
	sync.durable, t.Synced = true, nil
	t.queue.disk.put(sync) // only now, so that the write is answered first
}

// Settle implements block.Completion.
func (t *task) Settle() {
	if t.Done.Settle(); t.Synced != nil {
		t.Synced.Settle()
	}
	t.free()
}

// execute runs and completes a task on a worker; Settle must follow.
func (t *task) execute() {
	if t.IO != nil {
		t.beginTiming()
		err := t.transfer()
		t.endTiming(err)
		if t.Done.Complete(err); !t.durable {
			return
		}
		t.Done.Settle()
		t.Done, t.Synced = t.Synced, nil
	}
	t.Done.Complete(t.sync())
}

// transfer executes the transfer with blocking calls.
func (t *task) transfer() error {
	replica, io := t.queue.replica, t.IO
	switch err := t.Context.Err(); {
	case err != nil:
		if t.Reserved {
			replica.Release(io)
		}
		return fmt.Errorf("%w: the %s was cancelled before it began", block.ErrUnavailable, io.Op)
	case io.Op != block.OpRead && !t.Reserved:
		if err := replica.Reserve(io); err != nil {
			return err
		}
	}
	_, err := replica.Execute(block.Transfer{IO: io})
	return err
}

// sync executes the sync, and updates the disk's verdict.
func (t *task) sync() error {
	began := latency.Now()
	err := t.queue.replica.Sync(t.Context, t.generation)
	if slow := !quick(time.Duration(latency.Now()-began), 0); slow || t.durable {
		t.queue.disk.syncs.set(slow)
	}
	return err
}

// taskList is a queue of tasks, linked by next.
type taskList struct{ head, tail *task }

func (l *taskList) push(t *task) {
	if l.head == nil {
		l.head = t
	} else {
		l.tail.next = t
	}
	l.tail = t
}

// pop returns the oldest task, or nil.
func (l *taskList) pop() *task {
	t := l.head
	if t != nil {
		l.head, t.next = t.next, nil
	}
	return t
}
