package diagnosis

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// Health rates any number of volumes, without taking a lock for each.
type Health struct {
	*Input
	up     map[string]bool         // by node
	disks  map[string]*metapb.Disk // by id, as last reported
	usable func() hardware         // the reachable disks

	absences liveness.Absences

	// What primaries report:
	stalled     map[string]bool   // the ids of volumes with an error
	hindered    map[string]bool   // the ids of volumes with a warning other than a running resync
	omitsErrors map[string]bool   // by node
	reported    map[string][]Wait // by volume id, also of relays; see waitOf
}

// Health indexes the observations.
func (in *Input) Health() *Health {
	v, h := in.View, &Health{
		Input: in, up: map[string]bool{}, disks: map[string]*metapb.Disk{}, absences: in.Nodes.Absences(),
		stalled: map[string]bool{}, hindered: map[string]bool{}, omitsErrors: map[string]bool{}, reported: map[string][]Wait{},
	}
	for _, n := range v.Nodes() {
		h.up[n.GetName()], h.omitsErrors[n.GetName()] = in.Nodes.ShownUp(v, n.GetName()), in.Nodes.OmitsErrors(n.GetName())
		for _, w := range in.Nodes.Waits(n.GetName()) {
			h.reported[w.GetVolumeId()] = append(h.reported[w.GetVolumeId()], Wait{Wait: w, reporter: n.GetName()})
		}
	}
	for _, c := range in.Nodes.Conditions(v) {
		if c.GetSeverity() == metapb.Condition_ERROR {
			h.stalled[c.GetVolumeId()] = true
		} else if c.ResyncLeft == nil {
			h.hindered[c.GetVolumeId()] = true
		}
	}
	for _, d := range in.Nodes.Disks(v) {
		h.disks[d.GetId()] = d
	}
	h.usable = sync.OnceValue(func() hardware {
		unreachable := func(d *metapb.Disk) bool { return !h.reachable(d.GetId()) }
		return hardwareAmong(v, slices.DeleteFunc(slices.Collect(maps.Values(h.disks)), unreachable))
	})
	return h
}

func (h *Health) reachable(disk string) bool {
	d := h.disks[disk]
	return h.up[d.GetNode()] && d.GetState() != metapb.Disk_FAILED && d.GetImpairment() != metapb.Disk_HUNG
}

// replica is the state of a volume on one disk that holds some of its data.
type replica struct {
	disk           string
	out, reachable bool
	awaited        bool // in sync, in an extent group that has no available replica
	overdue        bool // out, and its rebuild clock has expired
	resyncs        bool // out, and nothing that the leader knows of keeps it from catching up in place
}

func (r replica) available() bool { return r.reachable && !r.out }

// replicas returns a volume's replicas by disk id, and how many of them are available to its least
// protected extent group. A volume without data lacks none of those that its policy asks for.
func (h *Health) replicas(l metadata.Layout) (list []replica, least int) {
	least = int(l.Volume.Wanted().GetReplicas())
	if len(l.Sets) == 0 {
		return nil, least
	}
	out := map[string]bool{}
	for _, m := range l.Replicas {
		out[m.GetDiskId()] = m.GetState() == metapb.Replica_OUT
	}
	holds, awaited := map[string]bool{}, map[string]bool{}
	least = placement.MaxReplicas
	for _, set := range l.Sets {
		available := 0
		for _, disk := range set.Disks {
			if !out[disk] && h.reachable(disk) {
				available++
			}
		}
		for _, disk := range set.Disks {
			holds[disk], awaited[disk] = true, awaited[disk] || available == 0 && !out[disk]
		}
		least = min(least, available)
	}
	for _, m := range l.Replicas {
		if disk := m.GetDiskId(); holds[disk] {
			overdue := out[disk] && h.absences.Overdue[query.Replica{Volume: l.ID, Disk: disk}]
			list = append(list, replica{
				disk: disk, out: out[disk], reachable: h.reachable(disk), awaited: awaited[disk],
				overdue: overdue, resyncs: out[disk] && !overdue && h.mayResync(l.Volume, disk),
			})
		}
	}
	return list, least
}

// mayResync reports whether a replica can catch up on its disk. On a nearly full one it does
// unless it ran out of space, which only the primary knows.
func (h *Health) mayResync(vol *metapb.Volume, disk string) bool {
	d := h.disks[disk]
	noRoom := d.GetState() == metapb.Disk_FULL || h.hindered[vol.GetId()] && h.nearlyFull(d)
	refuses := d.GetImpairment() == metapb.Disk_FAILING && h.hindered[vol.GetId()]
	return h.reachable(disk) && !d.Stalled() && !placement.Leaves(d) && !noRoom && !refuses
}

// blocksSilently reports whether a replica presumably blocks writes although the primary does not
// say so: it is in sync on a full disk, and the primary has more errors than it can report.
func (h *Health) blocksSilently(primary string, p replica) bool {
	return h.omitsErrors[primary] && p.available() && h.disks[p.disk].GetState() == metapb.Disk_FULL
}

// Of returns the health of a volume.
func (h *Health) Of(id block.VolumeID) *metapb.VolumeHealth {
	out := h.rate(id)
	w, slow := h.waitOf(out.GetVolumeId())
	if out.Slow = slow; w.GetStuck() {
		out.State = metapb.VolumeHealth_BLOCKED
	}
	return out
}

// rate is Of without the waits.
func (h *Health) rate(id block.VolumeID) *metapb.VolumeHealth {
	vol := h.View.Volume(id)
	out := &metapb.VolumeHealth{VolumeId: vol.GetId(), Primary: h.View.Grant(id).GetNode()}
	h.rateReplicas(id, out)
	if len(out.DiskIds) == 0 { // it has no data yet
		out.Replicas = min(out.Replicas, uint32(len(h.usable().nodes[classOf(vol)])))
	}
	switch load := vol.GetLoad(); {
	case out.State == metapb.VolumeHealth_BLOCKED, vol.GetRecovery() != nil, h.stalled[vol.GetId()], h.stuck(vol), h.Shares[vol.GetId()].Blocked:
		out.State = metapb.VolumeHealth_BLOCKED
	case vol.GetIntegrity().GetDamage() != nil, vol.Filling() && load.GetPermanent():
		out.State = metapb.VolumeHealth_DAMAGED
	case (vol.Loading() || vol.Filling()) && (load.GetSuspended() || load.GetFailure() != ""): // BLOCKED only once a request is stuck
		out.State = metapb.VolumeHealth_DEGRADED
	}
	return out
}

// rateReplicas sets the part of a volume's health that follows from its replicas. It spares the
// usual, healthy volume the cost of a layout.
func (h *Health) rateReplicas(id block.VolumeID, out *metapb.VolumeHealth) {
	troubled := func(disk string) bool { return !h.reachable(disk) || h.disks[disk].GetState() == metapb.Disk_FULL }
	if disks, intact := h.View.Intact(id); intact && !slices.ContainsFunc(disks, troubled) {
		out.State, out.Replicas, out.DiskIds = metapb.VolumeHealth_HEALTHY, h.View.Volume(id).Wanted().GetReplicas(), disks
		return
	}
	l := h.View.Layout(id)
	replicas, least := h.replicas(l)
	out.State, out.Replicas = h.redundancy(l, replicas), uint32(least)
	for _, r := range replicas {
		out.DiskIds = append(out.DiskIds, r.disk)
	}
	if least == 0 || slices.ContainsFunc(replicas, func(r replica) bool { return h.blocksSilently(out.Primary, r) }) {
		out.State = metapb.VolumeHealth_BLOCKED
	}
}

// stuck reports whether a clone or a revert, which normally takes a moment, is overdue.
func (h *Health) stuck(vol *metapb.Volume) bool {
	slow := func(since int64) bool { return h.Now.Sub(time.Unix(0, since)) >= slowAfter }
	return vol.GetSource().GetPending() && slow(vol.GetCreatedAt()) || vol.GetRevert().GetPending() && slow(vol.GetRevert().GetRequestedAt())
}

// redundancy is RESYNCING only if every missing replica is on its way back.
func (h *Health) redundancy(l metadata.Layout, replicas []replica) metapb.VolumeHealth_State {
	state, moving := metapb.VolumeHealth_HEALTHY, h.View.Moving(l.ID)
	for _, r := range replicas {
		switch {
		case r.available():
		case r.resyncs && !h.Nodes.Missing(h.disks[r.disk].GetNode()), moving && l.Move.GetFromDisk() == r.disk:
			state = metapb.VolumeHealth_RESYNCING
		default:
			return metapb.VolumeHealth_DEGRADED
		}
	}
	short := func(set metadata.ReplicaSet) bool { return len(set.Disks) < int(l.Volume.Wanted().GetReplicas()) }
	switch {
	case !slices.ContainsFunc(l.Sets, short):
		return state
	case moving && l.Move.GetFromDisk() == "":
		return metapb.VolumeHealth_RESYNCING
	}
	return metapb.VolumeHealth_DEGRADED
}
