package iosched

import (
	"fmt"
	"runtime"
	"time"

	"github.com/gabion-storage/gabion/internal/base/latency"
	"github.com/gabion-storage/gabion/server/block"
)

// task is a started Request. Its transfer is IO and Done, and its sync is Synced; either may be
// missing. It is also the block.Completion of a posted transfer.
type task struct {
	Request
	queue      *Queue
	generation block.Generation // IO belongs to the caller again when the sync begins
	commit     bool
	began      latency.Instant // of a transfer that may clear a verdict; otherwise 0

	work func() // runWorker, bound once so that starting it does not allocate
	next *task
}

func (q *Queue) newTask(r Request) *task {
	t := q.blankTask()
	t.Request, t.generation, t.commit = r, r.IO.Generation, r.Synced != nil
	return t
}

func (q *Queue) blankTask() *task {
	t, ok := q.disk.tasks.Get().(*task)
	if !ok {
		t = new(task)
		t.work = t.runWorker
	}
	t.queue = q
	return t
}

func (t *task) free() {
	disk := t.queue.disk
	*t = task{work: t.work}
	disk.tasks.Put(t)
}

// tryReserve reports whether a transfer has all the credit that it needs.
func (t *task) tryReserve() bool {
	if t.IO.Op == block.OpRead || t.Reserved {
		return true
	}
	t.Reserved = t.queue.replica.TryReserve(t.IO)
	return t.Reserved
}

// beginTiming times the transfer only if the disk counts as slow, so a quick disk pays nothing.
func (t *task) beginTiming() {
	if t.began = 0; t.queue.disk.transfers.slow.Load() {
		t.began = latency.Now()
	}
}

// endTiming must precede the transfer's completion.
func (t *task) endTiming(err error) {
	if t.began != 0 && err == nil && quick(time.Duration(latency.Now()-t.began), t.IO.Length) {
		t.queue.disk.transfers.set(false)
	}
}

// Complete implements block.Completion.
func (t *task) Complete(err error) {
	t.endTiming(err)
	t.Done.Complete(err)
	if t.Synced != nil { // only now, so that the write is answered first
		sync := t.queue.blankTask()
		sync.Context, sync.Synced, sync.generation, sync.commit = t.Context, t.Synced, t.generation, true
		t.queue.disk.startWorker(sync)
	}
}

// Settle implements block.Completion.
func (t *task) Settle() {
	t.Done.Settle()
	t.free()
}

// runWorker is a worker, and t its first task. A worker that starts with a sync takes no others.
func (t *task) runWorker() {
	q := t.queue
	defer q.disk.workers.Add(-1)
	if t.IO == nil {
		t.execute()
		return
	}
	for ; t != nil; t = q.take() {
		t.execute()
	}
}

// execute runs and frees a task on a worker.
func (t *task) execute() {
	if t.IO != nil {
		t.beginTiming()
		err := t.transfer()
		t.endTiming(err)
		t.report(t.Done, err)
	}
	if t.Synced != nil {
		t.report(t.Synced, t.sync())
	}
	t.free()
}

// report delivers a worker's result. Other workers may add theirs first: a yield costs less than a
// separate reply.
func (t *task) report(done block.Completion, err error) {
	done.Complete(err)
	if t.queue.disk.workers.Load() > 1 {
		runtime.Gosched()
	}
	done.Settle()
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
	case io.Op == block.OpRead:
		return replica.Read(io.Generation, io.Data, io.Offset)
	case !t.Reserved:
		if err := replica.Reserve(io); err != nil {
			return err
		}
	}
	return replica.Write(io)
}

// transferCached executes the transfer if it needs only the page cache. If done is false, it had no
// effect.
func (t *task) transferCached() (done bool, err error) {
	if replica, io := t.queue.replica, t.IO; io.Op == block.OpRead {
		done, err = replica.TryRead(io.Generation, io.Data, io.Offset)
	} else {
		done, err = replica.WriteCached(io)
	}
	return done || err != nil, err
}

// sync executes the sync, and updates the disk's verdict.
func (t *task) sync() error {
	began := latency.Now()
	err := t.queue.replica.Sync(t.Context, t.generation)
	if slow := !quick(time.Duration(latency.Now()-began), 0); slow || t.commit {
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
