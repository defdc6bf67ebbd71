package servicetest

import (
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// Planner makes a leader's decisions about data movement without a server. The zero value is a
// leader at the start of its term. Times are on any monotonic clock. It is not safe for concurrent
// use.
type Planner struct {
	// Usage returns the bytes that an image takes, and how it shares them. It may be nil.
	Usage func(volume, disk string) (int64, *metapb.ImageUsage)
	// Overdue has the replicas whose rebuild clocks have expired.
	Overdue map[query.Replica]bool

	history planner.History
	reports []planner.Waiting
	stalls  map[query.Replica]time.Duration // when each expires
}

// Plan runs one round, and returns the changes to commit, or nil.
func (p *Planner) Plan(v *metadata.View, topology placement.Cluster, now time.Duration) *metapb.PlanMoves {
	result := planner.Plan(v, p.observe(topology, now))
	p.history = result.History
	return result.Changes
}

// ReportFull answers like the call of that name. The writes count as waiting for two seconds.
func (p *Planner) ReportFull(v *metadata.View, topology placement.Cluster, now time.Duration, in *metapb.ReportFullRequest) metapb.ReportFullResponse_Remedy {
	id, err := metapb.ParseVolumeID("volume id", in.GetVolumeId())
	if err != nil {
		return metapb.ReportFullResponse_NONE
	}
	w := planner.Waiting{Volume: id, Disk: in.GetDiskId(), ExtentGroups: in.GetExtentGroups(), At: now}
	p.reports = append(p.reports, w)
	return planner.Remedy(v, p.observe(topology, now), w)
}

// Stall records for a minute that a volume's move to a disk makes no progress.
func (p *Planner) Stall(now time.Duration, volume block.VolumeID, disk string) {
	if p.stalls == nil {
		p.stalls = map[query.Replica]time.Duration{}
	}
	p.stalls[query.Replica{Volume: volume, Disk: disk}] = now + leader.StalledFor
}

// MayMarkOut reports whether the leader accepts a MarkOut for a replica whose disk is full.
func (p *Planner) MayMarkOut(v *metadata.View, topology placement.Cluster, now time.Duration, volume block.VolumeID, disk string) bool {
	return planner.Remedy(v, p.observe(topology, now), planner.Waiting{Volume: volume, Disk: disk}) == metapb.ReportFullResponse_MARK_OUT
}

func (p *Planner) observe(topology placement.Cluster, now time.Duration) planner.Observed {
	p.reports = slices.DeleteFunc(p.reports, func(w planner.Waiting) bool { return w.At+leader.WaitingFor <= now })
	o := planner.Observed{Cluster: topology, Usage: p.Usage, Overdue: p.Overdue, Now: now, History: p.history, Waiting: p.reports}
	maps.DeleteFunc(p.stalls, func(_ query.Replica, expires time.Duration) bool { return expires <= now })
	o.Stalled = slices.Collect(maps.Keys(p.stalls))
	return o
}
