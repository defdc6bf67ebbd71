package primary

import (
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/internal/base/latency"
	"github.com/gabion-storage/gabion/internal/base/round"
	"github.com/gabion-storage/gabion/server/block"
)

// SyncPoster is a Poster whose syncs need no goroutine either.
type SyncPoster interface {
	Poster
	// PostSync starts a Sync and returns at once. c is completed exactly once.
	PostSync(g block.Generation, c block.Completion)
	// ChainsSyncs reports whether the replica's server supports PostThenSync.
	ChainsSyncs() bool
	// PostThenSync posts a write, and a sync that begins when the write has succeeded or failed.
	PostThenSync(io *block.IO, written, synced block.Completion)
}

// quickSync is how long a local disk's last early sync may have taken for the next one to run on
// the submitting goroutine. Beside a slower one, the cost of waking a thread does not matter.
const quickSync = time.Millisecond

// laneSync is the sync of one replica; the core runs at most one at a time. It is also the
// block.Completion of a sync that was posted to a link.
type laneSync struct {
	lane  *lane
	run   func() // call, bound once so that starting it does not allocate
	err   error  // the result, until it is reported
	began latency.Instant
	early atomic.Bool // the next call follows a local write, and so has work to do
	quick atomic.Bool // the last such call took less than quickSync, and no slow one followed
}

// start executes SyncCopy. Only a link can do that without a goroutine.
func (y *laneSync) start(in *round.Round) {
	v := y.lane.v
	v.wg.Add(1)
	y.begin()
	remote, posts := y.lane.cp.Member.(SyncPoster)
	switch shared, joins := joinsRound(y.lane.cp.Member, in); {
	case !posts || v.armed(faultpoint.PrimaryFlush):
		go y.run()
	case joins:
		shared.PostSyncIn(in, v.core.Generation(), y)
	default:
		remote.PostSync(v.core.Generation(), y)
	}
}

// chainTo makes this the sync that is sent with a write to a remote replica. If it returns false, it
// has done nothing.
func (y *laneSync) chainTo(io *IO) bool {
	remote, ok := io.Member.(SyncPoster)
	if !ok || !remote.ChainsSyncs() || y.lane.v.armed(faultpoint.PrimaryFlush) { // only call has the fault point
		return false
	}
	io.Chained = true
	y.begin()
	y.lane.v.wg.Add(1)
	return true
}

// syncsInline reports whether a local write and its early sync may run on the submitting goroutine.
func syncsInline(io *IO) bool { return io.EarlySync && io.Copy.Tag.(*lane).sync.quick.Load() }

// callAfter executes and reports a local write, and then its early sync.
func (y *laneSync) callAfter(io *IO) {
	io.Chained = true
	y.lane.v.wg.Add(1)
	written := y.lane.posting(io)
	written.Complete(io.Member.Write(&io.IO))
	written.Settle()
	y.begin()
	y.call()
}

// begin starts the timing that Complete ends.
func (y *laneSync) begin() { y.began = y.lane.meters.flush.Begin(latency.Now()) }

func (y *laneSync) call() {
	v := y.lane.v
	y.began = latency.Now() // without the wait for a goroutine
	err := v.hit(faultpoint.PrimaryFlush)
	if err == nil {
		err = y.lane.cp.Member.Sync(v.ctx, v.core.Generation())
	}
	if quick := time.Duration(latency.Now()-y.began) < quickSync; y.early.Swap(false) || !quick {
		y.quick.Store(quick)
	}
	y.Complete(err)
	y.Settle()
}

// Complete implements block.Completion.
func (y *laneSync) Complete(err error) {
	y.lane.timeSync(y.began, err == nil)
	q := y.lane.posted
	q.mu.Lock()
	defer q.mu.Unlock()
	y.err = err
	q.synced = append(q.synced, y)
}

// Settle implements block.Completion.
func (y *laneSync) Settle() { y.lane.reportBatch() }

// report passes the result to the core; the volume's mu is held.
func (y *laneSync) report() {
	v := y.lane.v
	v.core.Synced(y.lane.cp, y.err)
	v.wg.Done()
}

var _ block.Completion = (*laneSync)(nil)
