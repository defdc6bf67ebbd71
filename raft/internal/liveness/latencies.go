package liveness

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// slowness is what a node's last heartbeat says about latencies, waits and resyncs. See "Latencies
// and waits" in DESIGN.md. It is replaced, never changed.
type slowness struct {
	disks   map[string]*metapb.Latency
	volumes []*metapb.VolumeLatency
	waits   []*metapb.Wait
	missing map[query.Replica]int64 // the bytes left to resync
}

func slownessOf(in *metapb.ReportDisksRequest) *slowness {
	s := &slowness{in.GetDiskLatencies(), in.GetVolumeLatencies(), in.GetWaits(), map[query.Replica]int64{}}
	for _, m := range in.GetMissingReplicas() {
		s.missing[query.Replica{Volume: query.ID(m.GetVolumeId()), Disk: m.GetDiskId()}] = max(m.GetLeft(), 0)
	}
	return s
}

// blocks reports whether a wait makes its volume count as blocked.
func (s *slowness) blocks() bool {
	return s != nil && slices.ContainsFunc(s.waits, (*metapb.Wait).GetStuck)
}

// slownessAt returns the report of a node that is up, and otherwise an empty one.
func (o *Observations) slownessAt(node string) slowness {
	if rec := o.record(node); rec.slowness != nil && o.isUp(rec) {
		return *rec.slowness
	}
	return slowness{}
}

// DiskLatency returns the latency at a disk, or nil if it is unknown.
func (o *Observations) DiskLatency(d *metapb.Disk) *metapb.Latency {
	return o.slownessAt(d.GetNode()).disks[d.GetId()]
}

// ReplicaLatencies returns the latencies that a volume's primary sees, by disk id.
func (o *Observations) ReplicaLatencies(v *metadata.View, id block.VolumeID) map[string]*metapb.Latency {
	wanted := id.String()
	for _, l := range o.slownessAt(v.Grant(id).GetNode()).volumes {
		if l.GetVolumeId() == wanted {
			return l.GetReplicas()
		}
	}
	return nil
}

// Waits returns the long waits that a node reports, if it is up.
func (o *Observations) Waits(node string) []*metapb.Wait { return o.slownessAt(node).waits }
