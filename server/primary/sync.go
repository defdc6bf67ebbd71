package primary

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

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
