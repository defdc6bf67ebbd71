package iosched

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/internal/testkit"
)

var errBroken = errors.New("broken")

func TestRoutes(t *testing.T) {
	of := func(op block.Op) func(*rig) Request { return func(r *rig) Request { return r.request(op) } }
	read, write, durable := of(block.OpRead), of(block.OpWrite), (*rig).durable
	sized := func(length int64) func(*rig) Request {
		return func(r *rig) Request {
			request := write(r)
			request.IO.Length = length
			return request
		}
	}
	unreserved := func(request func(*rig) Request) func(*rig) Request {
		return func(r *rig) Request {
			q := request(r)
			q.Reserved = false
			return q
		}
	}
	const written, synced = "write done, settle write", "Sync 7, sync done, settle sync"
	const failedSync = "Sync 7, sync: broken, settle sync"
	for _, c := range []struct {
		name    string
		replica fake
		request func(*rig) Request
		waiting string // in a batch that may wait
		alone   string // without a batch
	}{
		{"cached read", fake{}, read, "ask, ReadCached, read done, settle read", "worker, Read, read done, settle read"},
		{"cached write", fake{}, write, "ask, WriteCached, " + written, "worker, Write, " + written},
		{"longest inline write", fake{}, sized(inlineSize), "ask, WriteCached, " + written, ""},
		{"long write", fake{}, sized(inlineSize + 1), "worker, Write, " + written, ""},
		{"uncached write", fake{uncached: true}, write, "ask, worker, Write, " + written, ""},
		{"posted read", fake{direct: true}, read, "Post, ask, Submit true, read done, settle read", ""},
		{"posted write", fake{direct: true}, write, "Post, ask, Submit true, " + written, "Post, Submit false, " + written},
		{"trim", fake{direct: true}, of(block.OpTrim), "worker, Write, trim done, settle trim", ""},
		{"sync", fake{}, of(block.OpFlush), "worker, Sync 7, flush done, settle flush", ""},
		{"durable write", fake{}, durable, "ask, Write, " + written + ", " + synced, "worker, Write, " + written + ", " + synced},
		{"direct durable write", fake{direct: true, flush: time.Microsecond}, durable, "ask, Write, " + written + ", " + synced, ""},
		{"failed cached write", fake{err: errBroken}, write, "ask, WriteCached, write: broken, settle write", ""},
		{"failed posted write", fake{direct: true, err: errBroken}, write, "Post, ask, Submit true, write: broken, settle write", ""},
		{
			"failed durable write", fake{err: errBroken}, durable,
			"ask, Write, write: broken, settle write, " + synced, "worker, Write, write: broken, settle write, " + synced,
		},
		{"failed sync", fake{syncErr: errBroken}, of(block.OpFlush), "worker, Sync 7, flush: broken, settle flush", ""},
		{
			"failed sync of a durable write", fake{syncErr: errBroken}, durable,
			"ask, Write, " + written + ", " + failedSync, "worker, Write, " + written + ", " + failedSync,
		},
		{"estimated credit", fake{}, unreserved(write), "TryReserve, ask, WriteCached, " + written, "TryReserve, worker, Write, " + written},
		{"queried credit", fake{direct: true, mustQuery: true}, unreserved(write), "TryReserve, worker, Reserve, Write, " + written, ""},
		{"no credit", fake{full: true}, unreserved(durable), "TryReserve, worker, Reserve, write: full, settle write, " + synced, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			run(t, func(r *rig) {
				f := r.replica(&c.replica)
				r.waiting(f, c.request(r))
				r.expect(c.waiting)
				if c.alone != "" {
					f.queue.Start(c.request(r), nil)
					time.Sleep(time.Second)
					r.expect(c.alone)
				}
				if r.disk.workers != 0 || f.queue.transfers.running != 0 {
					t.Errorf("%d workers and %d transfers are left", r.disk.workers, f.queue.transfers.running)
				}
			})
		})
	}
}

func TestPostedDurableWriteSyncsAfterItsWrite(t *testing.T) {
	run(t, func(r *rig) {
		f := r.replica(&fake{direct: true, transfer: time.Second, flush: time.Second, err: errBroken})
		f.queue.Start(r.durable(), nil)
		r.expect("Commit, Submit false")
		time.Sleep(1500 * time.Millisecond)
		if got := r.take(); got[0] != "write: broken" || !slices.Contains(got, "Sync 7") || !slices.Contains(got, "settle write") {
			t.Errorf("after the write: %q", got)
		}
		time.Sleep(time.Second)
		r.expect("sync done, settle sync")
	})
}

// The commits of a round need no worker, and both results of each are settled together.
func TestCommitsOfARoundAreSingleOperations(t *testing.T) {
	run(t, func(r *rig) {
		var in round.Round
		var b Batch
		b.BeginIn(&in)
		r.replica(&fake{direct: true, clean: true}).queue.Start(r.durable(), &b)
		r.replica(&fake{direct: true, clean: true, transfer: time.Second}).queue.Start(r.durable(), &b)
		b.End()
		in.End()
		time.Sleep(2 * time.Second)
		const results = "write done, sync done, settle write, settle sync"
		r.expect("Commit, Commit, Submit false, Submit false, " + results + ", " + results)
	})
}

func TestBatchSharesSubmitsAndSettles(t *testing.T) {
	run(t, func(r *rig) {
		read, write := r.request(block.OpRead), r.request(block.OpWrite)
		r.waiting(r.replica(&fake{direct: true}), read, write)
		r.expect("Post, Post, ask, Submit true, read done, settle read, write done, settle write")

		var b Batch
		one, other := r.replica(&fake{}), r.replica(&fake{})
		b.Begin(r)
		one.queue.Start(write, &b)
		one.queue.Start(read, &b)
		other.queue.Start(write, &b)
		other.queue.Start(r.durable(), &b)
		r.expect("")
		b.End()
		r.expect("ask, WriteCached, write done, ReadCached, read done, settle read, WriteCached, write done, settle write, " +
			"Write, write done, settle write, Sync 7, sync done, settle sync")

		one.queue.Start(write, &b) // the permission has ended
		b.End()
		r.expect("worker, Write, write done, settle write")
		b.Begin(r)
		one.queue.Start(write, &b)
		b.End()
		r.expect("ask, WriteCached, write done, settle write")
	})
}

func TestBatchWaitsOnlyForItsLastReplica(t *testing.T) {
	run(t, func(r *rig) {
		var b Batch
		b.Begin(r)
		r.replica(&fake{direct: true}).queue.Start(r.request(block.OpRead), &b)
		r.replica(&fake{direct: true}).queue.Start(r.request(block.OpWrite), &b)
		b.End()
		time.Sleep(time.Second)
		r.expect("Post, Post, Submit false, ask, Submit true, write done, settle write, read done, settle read")
	})
}

func TestRoundSubmitsAndNeverWaits(t *testing.T) {
	run(t, func(r *rig) {
		var in round.Round
		var b Batch
		b.BeginIn(&in)
		if b.Round() != &in || (*Batch)(nil).Round() != nil {
			t.Error("the batch does not tell a link its round")
		}
		r.replica(&fake{direct: true}).queue.Start(r.request(block.OpWrite), &b)
		b.End()
		r.expect("Post")
		in.End()
		b.End()
		time.Sleep(time.Second)
		r.expect("Submit false, write done, settle write")
	})
}

func TestRefusedBatchDoesNotWait(t *testing.T) {
	run(t, func(r *rig) {
		r.refuses = true
		r.waiting(r.replica(&fake{}), r.request(block.OpWrite))
		r.expect("ask, worker, Write, write done, settle write")
		r.waiting(r.replica(&fake{direct: true}), r.request(block.OpWrite))
		time.Sleep(time.Second)
		r.expect("Post, ask, Submit false, write done, settle write")
	})
}

func TestBatchWaitsForALimitedTime(t *testing.T) {
	run(t, func(r *rig) {
		r.waiting(r.replica(&fake{transfer: quickTime}), slices.Repeat([]Request{r.request(block.OpWrite)}, 10)...)
		time.Sleep(time.Second)
		r.expectCounts(map[string]int{"ask": 1, "WriteCached": int(inlineTime / quickTime), "write done": 10})
	})
}

// inline reports whether a batch waits for a request.
func (r *rig) inline(f *fake, request Request) bool {
	r.waiting(f, request)
	time.Sleep(time.Second)
	events := r.take()
	return !slices.Contains(events, "worker") && !slices.Contains(events, "Submit false")
}

// The verdicts belong to the disk: one replica's slow operation keeps the others' callers from waiting.
func TestSlowDiskIsNotAwaited(t *testing.T) {
	const slowTime = quickTime + 1
	for _, direct := range []bool{false, true} {
		run(t, func(r *rig) {
			quick, slow := r.replica(&fake{direct: direct}), r.replica(&fake{direct: direct, transfer: slowTime})
			failing, slowSync := r.replica(&fake{direct: direct, err: errBroken}), r.replica(&fake{direct: direct, flush: slowTime})
			write, long, sync := r.request(block.OpWrite), r.request(block.OpWrite), r.request(block.OpFlush)
			long.IO.Length = quickBytes
			for n, step := range []struct {
				on      *fake
				request Request
				inline  bool
			}{
				{slow, long, true}, // quick for its size
				{slow, write, true},
				{slow, write, false},
				{quick, r.request(block.OpRead), true}, // reads have their own verdict
				{failing, write, false},                // a quick failure proves nothing
				{quick, r.durable(), false},
				{quick, write, true},
				{slow, write, true},
				{quick, r.request(block.OpTrim), false},
				{quick, write, true},

				{slowSync, r.durable(), true},
				{quick, write, true},
				{quick, sync, false}, // it may have had nothing to do
				{quick, r.durable(), false},
				{quick, r.durable(), true},
				{slowSync, sync, false},
				{quick, r.durable(), false},

				{slow, write, true},
				{slow, long, false},
				{slow, write, true},
			} {
				if got := r.inline(step.on, step.request); got != step.inline {
					t.Errorf("direct %t, step %d: inline is %t", direct, n, got)
				}
			}
		})
	}
}

func TestSlowOperationEndsTheWaitOfItsBatch(t *testing.T) {
	run(t, func(r *rig) {
		write := r.request(block.OpWrite)
		r.waiting(r.replica(&fake{transfer: 2 * quickTime}), write, write)
		time.Sleep(time.Second)
		r.expectCounts(map[string]int{"WriteCached": 1, "Write": 1})
	})
}

// A batch blocks on a hung disk. After the handoff, it delays nothing but the blocked operation, and
// no other batch waits for that disk.
func TestHandOff(t *testing.T) {
	run(t, func(r *rig) {
		hung, sound := r.replica(&fake{gate: make(chan struct{})}), &fake{rig: r}
		sound.queue = New(nil).Queue(sound)
		go func() {
			var b Batch
			b.Begin(r)
			hung.queue.Start(r.request(block.OpWrite), &b)
			sound.queue.Start(r.request(block.OpRead), &b)
			b.End()
		}()
		r.expect("ask, WriteCached")
		r.handOff()
		r.expect("Read, read done, settle read")
		neighbour := r.replica(&fake{})
		for range 2 { // a quick write proves nothing meanwhile
			if r.inline(neighbour, r.request(block.OpWrite)) {
				t.Error("another batch waits for the disk")
			}
		}
		if !r.inline(sound, r.request(block.OpWrite)) {
			t.Error("another disk counts as slow")
		}
		close(hung.gate)
		r.expect("write done, settle write")
		if r.inline(neighbour, r.request(block.OpWrite)) || !r.inline(neighbour, r.request(block.OpWrite)) {
			t.Error("the disk does not count as slow for exactly one more write")
		}
	})
}

func TestHandOffSettlesWhatTheBatchHasCompleted(t *testing.T) {
	run(t, func(r *rig) {
		f := r.replica(&fake{gate: make(chan struct{})})
		go r.waiting(f, r.request(block.OpRead), r.request(block.OpWrite))
		f.gate <- struct{}{}
		r.expect("ask, ReadCached, read done, WriteCached")
		r.handOff()
		r.expect("settle read")
		close(f.gate)
		r.expect("write done, settle write")
	})
}

func TestHandOffDuringAWaitMarksItsKindSlow(t *testing.T) {
	for _, f := range []fake{{flush: time.Hour}, {direct: true, transfer: time.Hour}} {
		run(t, func(r *rig) {
			request := r.durable()
			if f.direct {
				request = r.request(block.OpWrite)
			}
			go r.waiting(r.replica(&f), request)
			r.take()
			r.handOff()
			if transfers, syncs := r.disk.mutations.forbidsWaiting(), r.disk.syncs.forbidsWaiting(); transfers != f.direct || syncs == f.direct {
				t.Errorf("direct %t: slow transfers %t, slow syncs %t", f.direct, transfers, syncs)
			}
			time.Sleep(2 * time.Hour)
			if n := r.disk.mutations.stuck.Load() | r.disk.syncs.stuck.Load(); n != 0 {
				t.Errorf("direct %t: %d batches count as stuck", f.direct, n)
			}
		})
	}
}

func TestLateHandOffMarksNothingSlow(t *testing.T) {
	run(t, func(r *rig) {
		f := r.replica(&fake{})
		for _, request := range []Request{r.request(block.OpWrite), r.durable(), r.durable()} {
			if !r.inline(f, request) {
				t.Error("the disk counts as slow")
			}
			r.handOff()
		}
	})
}

// A blocked replica has a bounded number of workers. It delays neither its own syncs nor another
// replica, and drops the queued transfers whose context has ended.
func TestWorkersAreBounded(t *testing.T) {
	run(t, func(r *rig) {
		blocked := r.replica(&fake{gate: make(chan struct{})})
		ctx, cancel := context.WithCancel(r.t.Context())
		for range MaxWorkers + 5 {
			blocked.queue.Start(r.request(block.OpWrite), nil)
		}
		for _, op := range []block.Op{block.OpTrim, block.OpRead} {
			request := r.request(op)
			request.Context = ctx
			blocked.queue.Start(request, nil)
		}
		r.expectCounts(map[string]int{"worker": MaxWorkers, "Write": MaxWorkers})
		blocked.queue.Start(r.request(block.OpFlush), nil)
		r.expect("worker, Sync 7, flush done, settle flush")
		r.replica(&fake{}).queue.Start(r.request(block.OpRead), nil)
		r.expect("worker, Read, read done, settle read")
		cancel()
		close(blocked.gate)
		unavailable := block.ErrUnavailable.Error()
		r.expectCounts(map[string]int{
			"Write": 5, "write done": MaxWorkers + 5, "Read": 0, "Release": 1, "trim: " + unavailable: 1, "read: " + unavailable: 1,
		})
		if n := blocked.queue.transfers.running; n != 0 {
			t.Errorf("%d transfers are left", n)
		}
	})
}

func TestSubmissionIsJudgedByItsSize(t *testing.T) {
	run(t, func(r *rig) {
		f, half := r.replica(&fake{direct: true, transfer: 2 * quickTime}), r.request(block.OpWrite)
		half.IO.Length = quickBytes / 2
		if r.waiting(f, half, half); r.disk.mutations.slow.Load() {
			t.Error("the disk counts as slow")
		}
	})
}

// instant is a replica, a caller and a completion that allocates nothing.
type instant struct {
	Replica
	direct bool
	posted block.Completion
}

func (*instant) Blocking(func()) bool { return true }
func (*instant) Complete(error)       {}
func (*instant) Settle()              {}

func (i *instant) Execute(t block.Transfer) (bool, error) {
	i.posted = t.Done
	return i.direct || t.Wait != block.WaitForNothing, nil
}

func (i *instant) Submit(bool) {
	i.posted.Complete(nil)
	i.posted.Settle()
}

func TestNothingIsAllocatedPerOperation(t *testing.T) {
	if testkit.Race {
		t.Skip("the race detector makes pools forget")
	}
	replica := new(instant)
	q := New(func(task func()) { task() }).Queue(replica)
	write := Request{Context: t.Context(), IO: &block.IO{Op: block.OpWrite}, Reserved: true, Done: replica}
	var b Batch
	n := testkit.SteadyAllocs(200, func() {
		for _, replica.direct = range []bool{false, true} {
			q.Start(write, nil)
			b.Begin(replica)
			q.Start(write, &b)
			b.End()
		}
	})
	if n >= 1 {
		t.Errorf("%.2f allocations for four writes", n)
	}
}

// heldWorkers returns a disk whose workers start only when the test calls release.
func (r *rig) heldWorkers() (release func()) {
	held := make(chan func(), 1) // a second starting worker would block the test
	r.disk = New(func(worker func()) { held <- worker })
	return func() { go (<-held)() }
}

// One worker executes the tasks that do not block, and settles them together.
func TestQuickTasksShareAWorker(t *testing.T) {
	run(t, func(r *rig) {
		release := r.heldWorkers()
		r.replica(&fake{}).queue.Start(r.request(block.OpRead), nil)
		r.replica(&fake{}).queue.Start(r.request(block.OpWrite), nil)
		release()
		r.expect("Read, read done, Write, write done, settle read, settle write")
	})
}

// A worker that blocks leaves neither results nor tasks behind.
func TestBlockedWorkerHasASuccessor(t *testing.T) {
	for _, more := range []bool{false, true} {
		run(t, func(r *rig) {
			release := r.heldWorkers()
			quick, blocked := r.replica(&fake{}), r.replica(&fake{gate: make(chan struct{})})
			quick.queue.Start(r.request(block.OpRead), nil)
			blocked.queue.Start(r.request(block.OpWrite), nil)
			want := "settle read"
			if more {
				quick.queue.Start(r.request(block.OpTrim), nil)
				want += ", Write, trim done, settle trim"
			}
			release()
			r.expect("Read, read done, Write")
			release()
			r.expect(want)
			close(blocked.gate)
			r.expect("write done, settle write")
		})
	}
}

// A worker has passed a transfer's place to the next one, which blocks.
func TestResultDoesNotWaitForTheNextTransfer(t *testing.T) {
	run(t, func(r *rig) {
		f := r.replica(&fake{gate: make(chan struct{})})
		for range MaxWorkers + 1 {
			f.queue.Start(r.request(block.OpWrite), nil)
		}
		r.take()
		f.gate <- struct{}{}
		r.expectCounts(map[string]int{"write done": 1, "settle write": 1, "Write": 1})
		close(f.gate)
		r.expectCounts(map[string]int{"write done": MaxWorkers, "settle write": MaxWorkers})
	})
}

func TestSyncsAreBounded(t *testing.T) {
	run(t, func(r *rig) {
		f := r.replica(&fake{flush: time.Second})
		for range MaxWorkers + 1 {
			f.queue.Start(r.request(block.OpFlush), nil)
		}
		r.expectCounts(map[string]int{"Sync 7": MaxWorkers})
		f.queue.Start(r.request(block.OpRead), nil)
		r.expect("worker, Read, read done, settle read")
		time.Sleep(3 * time.Second)
		r.expectCounts(map[string]int{"settle flush": MaxWorkers + 1})
	})
}

func TestNothingWaitsBehindAnInlineSync(t *testing.T) {
	run(t, func(r *rig) {
		r.waiting(r.replica(&fake{flush: time.Second}), r.durable(), r.request(block.OpRead))
		r.expectCounts(map[string]int{"settle read": 1, "settle write": 1, "sync done": 0})
		time.Sleep(2 * time.Second)
	})
}

func TestDurableWriteIsPostedIfSyncsAreSlow(t *testing.T) {
	run(t, func(r *rig) {
		r.disk.syncs.set(true)
		r.waiting(r.replica(&fake{direct: true}), r.durable())
		r.expectCounts(map[string]int{"Post": 1, "Write": 0, "sync done": 1})
	})
}
