package iosched

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/internal/round"
)

// A batch executes operations of up to inlineSize itself, and starts none after inlineTime.
const (
	inlineTime = 4 * time.Millisecond
	inlineSize = 1 << 20
)

// Caller is a goroutine that another one can replace while it waits for a disk.
type Caller interface {
	// Blocking asks for permission to wait. A batch calls it at most once between Begin and End. If
	// a permitted wait lasts long, another goroutine calls handOff, which does not block and may
	// also run after End.
	Blocking(handOff func()) bool
}

// Batch collects the operations that one goroutine starts together, on any disks. It belongs to that
// goroutine and must not be copied. The zero value, like a batch after End, never waits.
type Batch struct {
	caller Caller
	round  *round.Round
	// The caller was asked, and has permitted waits that begin before until.
	asked, permitted bool
	until            latency.Instant

	posted []*Queue // with transfers that await Submit
	bytes  int64    // of the last one's transfers
	kind   *verdict // of the first of those
	kept   bool     // inline may have tasks

	handOff func() // HandOff, bound once so that passing it does not allocate

	// HandOff may use these from another goroutine.
	awaited   atomic.Pointer[verdict] // of the operation that the batch waits for, or nil
	mu        sync.Mutex
	inline    taskList
	unsettled block.Completion // of the last inline operation, or nil
}

// Begin lets the batch wait for disks if the caller permits that.
func (b *Batch) Begin(c Caller) {
	if b.caller = c; b.handOff == nil {
		b.handOff = b.HandOff
	}
}

// BeginIn makes the batch a part of an event loop's round, which submits and sends its operations.
func (b *Batch) BeginIn(r *round.Round) { b.round = r }

// End runs the batch, and ends the effect of Begin or BeginIn.
func (b *Batch) End() {
	b.Run()
	b.caller, b.round, b.asked = nil, nil, false
}

// Round returns the argument of BeginIn, or nil. b may be nil.
func (b *Batch) Round() *round.Round {
	if b == nil {
		return nil
	}
	return b.round
}

// hasCaller reports whether the batch belongs to the reader of a single volume. b may be nil.
func (b *Batch) hasCaller() bool { return b != nil && b.caller != nil }

// add notes a posted transfer. Without a batch, it submits the transfer.
func (b *Batch) add(q *Queue, kind *verdict, bytes int64) {
	switch {
	case b == nil:
		q.replica.Submit(false)
	case len(b.posted) > 0 && b.posted[len(b.posted)-1] == q:
		b.bytes += bytes
	default:
		b.posted, b.kind, b.bytes = append(b.posted, q), kind, bytes
	}
}

// keep queues a task for Run, if the batch may be able to wait for it. b may be nil.
func (b *Batch) keep(t *task) bool {
	if op := t.IO.Op; !b.hasCaller() || op != block.OpRead && op != block.OpWrite || t.IO.Length > inlineSize || t.slow() {
		return false
	}
	b.kept = true
	b.mu.Lock()
	defer b.mu.Unlock()
	b.inline.push(t)
	return true
}

// slow reports whether the disk is too slow for a batch to wait for the task.
func (t *task) slow() bool {
	return t.verdict().forbidsWaiting() || t.durable && t.queue.disk.syncs.forbidsWaiting()
}

// Submit starts the posted transfers without waiting. They hold their replicas' fences, so the
// goroutine must call it before it blocks on anything else.
func (b *Batch) Submit() {
	for _, q := range b.posted {
		if b.round != nil {
			b.round.Defer(q.replica)
		} else {
			q.replica.Submit(false)
		}
	}
	clear(b.posted)
	b.posted = b.posted[:0]
}

// Run starts all operations so far. It executes some itself, for as long as it may wait.
func (b *Batch) Run() {
	b.submitAndWait()
	if !b.kept {
		return
	}
	b.kept = false
	var last *Queue
	for t, more := b.take(); t != nil; t, more = b.take() {
		if t.queue != last || t.durable {
			b.settle()
		}
		last = t.queue
		if began, ok := b.mayWait(); !ok || t.slow() || t.durable && more || !b.execute(t, began) {
			t.queue.disk.put(t)
		}
	}
	b.settle()
}

// submitAndWait is Submit, but may wait for the last replica.
func (b *Batch) submitAndWait() {
	n := len(b.posted) - 1
	if n < 0 {
		return
	}
	q := b.posted[n]
	if b.caller == nil || b.kind.forbidsWaiting() {
		b.Submit()
		return
	}
	b.posted[n], b.posted = nil, b.posted[:n]
	b.Submit()
	began, ok := b.mayWait()
	if !ok {
		q.replica.Submit(false)
		return
	}
	b.awaited.Store(b.kind)
	q.replica.Submit(true)
	b.waited(b.kind, began, b.bytes)
}

// mayWait returns the time, and whether the goroutine may begin to wait for a disk.
func (b *Batch) mayWait() (now latency.Instant, ok bool) {
	now = latency.Now()
	if !b.asked {
		b.asked, b.permitted, b.until = true, b.caller.Blocking(b.handOff), now+latency.Instant(inlineTime)
	}
	return now, b.permitted && now < b.until
}

// waited ends a wait for transfers of one kind.
func (b *Batch) waited(kind *verdict, began latency.Instant, bytes int64) {
	if !quick(time.Duration(latency.Now()-began), bytes) {
		kind.set(true)
	}
	b.endWait(kind)
}

func (b *Batch) endWait(kind *verdict) {
	if b.awaited.Swap(nil) == nil { // HandOff has counted it
		kind.stuck.Add(-1)
	}
}

// execute runs and frees a task on the batch's goroutine. If it returns false, it had no effect.
func (b *Batch) execute(t *task, began latency.Instant) (done bool) {
	kind, syncs := t.verdict(), &t.queue.disk.syncs
	var err error
	b.awaited.Store(kind)
	if t.durable {
		done, err = true, t.transfer()
	} else {
		done, err = t.queue.replica.Execute(block.Transfer{IO: t.IO, Wait: block.WaitForMemory})
	}
	if b.waited(kind, began, t.IO.Length); !done {
		return false
	}
	b.complete(t.Done, err)
	if t.durable {
		b.settle()
		b.awaited.Store(syncs)
		err = t.sync()
		b.endWait(syncs)
		b.complete(t.Synced, err)
	}
	t.free()
	return true
}

// take returns the next inline task, or nil, and whether more follow.
func (b *Batch) take() (t *task, more bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	t = b.inline.pop()
	return t, b.inline.head != nil
}

// complete delivers an inline result; settle must follow.
func (b *Batch) complete(done block.Completion, err error) {
	done.Complete(err)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.unsettled = done
}

func (b *Batch) settle() {
	b.mu.Lock()
	done := b.unsettled
	b.unsettled = nil
	b.mu.Unlock()
	if done != nil {
		done.Settle()
	}
}

// HandOff passes the operations that the batch was to execute itself to workers, and settles those
// that it has completed. Unlike the other methods, it may be called from any goroutine.
func (b *Batch) HandOff() {
	if kind := b.awaited.Swap(nil); kind != nil {
		kind.stuck.Add(1)
	}
	for t, _ := b.take(); t != nil; t, _ = b.take() {
		t.queue.disk.put(t)
	}
	b.settle()
}
