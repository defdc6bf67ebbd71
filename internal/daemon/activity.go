package daemon

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Activity is a volume's finished requests in some period.
type Activity struct{ Reads, Writes, Flushes Tally }

// Tally sums the requests of one operation.
type Tally struct {
	Requests int64 // including those that failed
	Bytes    int64
	Latency  time.Duration
}

func (a Tally) minus(b Tally) Tally {
	return Tally{a.Requests - b.Requests, a.Bytes - b.Bytes, a.Latency - b.Latency}
}

func (o *opTraffic) tally() Tally {
	t := Tally{Bytes: o.bytes.Load(), Latency: time.Duration(o.latency.Load())}
	for i := range o.buckets {
		t.Requests += o.buckets[i].Load()
	}
	return t
}

// TakeActivity returns the activity since its previous call, without the idle volumes. It leaves
// the metrics unchanged. Each baseline lives and dies with its counters, so no result is negative.
func (t *TrafficTable) TakeActivity() map[block.VolumeID]Activity {
	t.mu.Lock()
	defer t.mu.Unlock()
	active := map[block.VolumeID]Activity{}
	for id, v := range t.volumes {
		now := Activity{v.ops[block.OpRead].tally(), v.ops[block.OpWrite].tally(), v.ops[block.OpFlush].tally()}
		a := Activity{now.Reads.minus(v.taken.Reads), now.Writes.minus(v.taken.Writes), now.Flushes.minus(v.taken.Flushes)}
		if a.Reads.Requests+a.Writes.Requests+a.Flushes.Requests > 0 {
			active[id], v.taken = a, now
		}
	}
	return active
}

// Progress counts a volume's requests by how far they have come.
type Progress struct {
	Waiting  int64 // now
	Answered int64 // so far, also with an error
	Dropped  int64 // so far, because their connection ended
}

// Progress returns the counts of all volumes.
func (t *TrafficTable) Progress() map[block.VolumeID]Progress {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := make(map[block.VolumeID]Progress, len(t.volumes))
	for id, v := range t.volumes {
		var finished int64
		for op := range v.ops {
			finished += v.ops[op].tally().Requests
		}
		dropped := v.dropped.Load() // last, so that no dropped request passes for answered
		all[id] = Progress{Waiting: v.inFlight.Load(), Answered: finished - dropped, Dropped: dropped}
	}
	return all
}
