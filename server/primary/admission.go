package primary

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Admission control. When many volumes need the metadata service or a disk at once, they queue
// here, where waiting costs nothing and no timeout runs.

const (
	maxLookups  = 8  // map reads for connecting clients
	maxGrants   = 8  // grants
	maxQueries  = 8  // map reads and placements of open volumes
	maxCommands = 16 // commands of open volumes
	maxSeals    = 8  // per disk; the first seal creates the image
)

// callQueue bounds the concurrent metadata calls of one kind. Each kind has its own queue, so
// that opens do not delay the command that marks a failed replica out.
type callQueue chan struct{}

// queued makes a metadata call when a slot is free. Its timeout starts then.
func queued[T any](ctx context.Context, q callQueue, call func(context.Context) (T, error)) (result T, err error) {
	select {
	case q <- struct{}{}:
		defer func() { <-q }()
	case <-ctx.Done():
		return result, fmt.Errorf("%w: earlier calls still wait for the metadata service: %w", block.ErrUnavailable, ctx.Err())
	}
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	return call(ctx)
}

// lookUp reads a volume's map for a connecting client.
func (m *Manager) lookUp(ctx context.Context, id block.VolumeID) (core.Map, error) {
	return queued(ctx, m.lookups, func(ctx context.Context) (core.Map, error) { return m.cfg.Metadata.ReadMap(ctx, id) })
}

// workQueue bounds concurrent work that depends on disks, while that work makes progress. When it
// makes none, the queue is bypassed until something succeeds: volumes must wait out a dead disk's
// timeout together, not in turns.
type workQueue struct {
	slots chan struct{}
	limit int // value of stalled at which the bypass opens

	mu      sync.Mutex
	stalled int           // ticks with all slots taken, since the last success
	bypass  chan struct{} // closed while stalled >= limit
}

func newWorkQueue(slots, stallTicks int) *workQueue {
	return &workQueue{slots: make(chan struct{}, slots), limit: stallTicks, bypass: make(chan struct{})}
}

func (m *Manager) sealQueue(disk block.DiskID) *workQueue {
	m.mu.Lock()
	defer m.mu.Unlock()
	q := m.seals[disk]
	if q == nil {
		// The stall limit is longer than a seal waits for an older read lease.
		q = newWorkQueue(maxSeals, core.LateTicks)
		m.seals[disk] = q
	}
	return q
}

// enter waits for admission or the end of ctx, and reports whether it took a slot.
func (q *workQueue) enter(ctx context.Context) bool {
	q.mu.Lock()
	bypass := q.bypass
	q.mu.Unlock()
	select {
	case q.slots <- struct{}{}:
		return true
	case <-bypass:
	case <-ctx.Done():
	}
	return false
}

// run makes a call when it is admitted.
func (q *workQueue) run(ctx context.Context, call func() error) error {
	if q.enter(ctx) {
		defer func() { <-q.slots }()
	}
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	began := time.Now()
	err := call()
	switch {
	case err == nil:
		q.progress()
	case time.Since(began) > core.TickEvery: // a quick refusal does not hold up the queue
		q.stall(q.limit)
	}
	return err
}

func (q *workQueue) tick() {
	if len(q.slots) == cap(q.slots) {
		q.stall(1)
	}
}

func (q *workQueue) stall(ticks int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.stalled >= q.limit {
		return
	}
	if q.stalled += ticks; q.stalled >= q.limit {
		close(q.bypass)
	}
}

func (q *workQueue) progress() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.stalled >= q.limit {
		q.bypass = make(chan struct{})
	}
	q.stalled = 0
}

// A volume that was quiet needs admission for its first request. Otherwise a request to each of a
// thousand volumes makes several thousand goroutines runnable at once, and Raft's heartbeats wait
// behind them. Busy volumes never queue.

const (
	maxWaking      = 32 // volumes between their first request and its answer
	wakeStallTicks = 5  // 1 s without such an answer admits all volumes
)

// wakeup is a volume's slot in the manager's queue. The volume's mu guards it.
type wakeup struct {
	held     bool
	requests int64 // Core.Requests and Core.Ticks when the slot was taken
	ticks    int
}

// beginWakeup takes a slot if the core needs one, or pauses the core until one is free; mu is held.
func (v *volume) beginWakeup() {
	c := v.core
	if v.wakeup.held || !c.WakesUp() {
		return
	}
	select {
	case v.m.waking.slots <- struct{}{}:
		v.admitted(true)
	default:
		c.Pause()
		v.work.Go(v.awaitWakeup)
	}
}

func (v *volume) awaitWakeup() {
	held := v.m.waking.enter(v.ctx)
	v.event(func(c *core.Core) {
		v.admitted(held)
		c.Resume()
	})
}

func (v *volume) admitted(held bool) {
	c := v.core
	c.WakeupAdmitted()
	v.wakeup = wakeup{held, c.Requests(), c.Ticks()}
}

// endWakeup frees the slot at the first answer, when the request is parked, or after 2 s.
// mu is held.
func (v *volume) endWakeup() {
	c, w := v.core, &v.wakeup
	switch {
	case !w.held:
		return
	case c.Requests() != w.requests:
		v.m.waking.progress()
	case c.Over() == nil && c.Ticks()-w.ticks < core.LateTicks && !c.Stuck():
		return
	}
	w.held = false
	<-v.m.waking.slots
}
