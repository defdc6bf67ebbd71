package sim

import (
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// The invariants of moves and policy changes, checked at every command.

// transfer identifies the moves of a volume between two disks. Either disk id may be empty.
type transfer struct {
	volume   block.VolumeID
	from, to string
}

// order is what held when a transfer was ordered. A primary may finish an extent group after the
// reason for its move has gone.
type order struct {
	racks int      // the lowest result of racksToKeep
	lost  []string // disks
}

// noteOrders records moves that are being proposed.
func (n *network) noteOrders(v *metadata.View, p *metapb.PlanMoves) {
	for _, vm := range p.Moves {
		id, m := volumeID(vm.VolumeId), vm.Move
		if m == nil {
			n.tracef("leader: cancel the move of %q", v.Volume(id).GetName())
			continue
		}
		n.tracef("leader: move %v of %q from %s to %s: %s, urgent %t",
			m.ExtentGroups, v.Volume(id).GetName(), n.label(m.FromDisk), n.label(m.ToDisk), m.Reason, m.Urgent)
		t := transfer{id, m.FromDisk, m.ToDisk}
		o, known := n.orders[t]
		if !known {
			o = order{racks: placement.MaxReplicas}
		}
		o.racks = min(o.racks, racksToKeep(v, t))
		for _, replica := range v.ReplicaRecords(id) {
			if v.Disk(diskID(replica.DiskId)).Lost {
				o.lost = append(o.lost, replica.DiskId)
			}
		}
		n.orders[t] = o
	}
}

// inheritOrders records that a clone takes over the move of its source.
func (n *network) inheritOrders(source, clone block.VolumeID) {
	for t, o := range n.orders {
		if t.volume == source {
			n.orders[transfer{clone, t.from, t.to}] = o
		}
	}
}

// label names a disk as the trace does.
func (n *network) label(disk string) string {
	if disk == "" {
		return "nowhere"
	}
	return fmt.Sprint("disk ", n.disk(diskID(disk)).n)
}

// racksToKeep returns how many of a group's racks a transfer has to keep: one for each wanted
// replica, unless a drain, a change of type or a rebuild forces data off a disk, and fewer racks
// have undrained disks of the type.
func racksToKeep(v *metadata.View, t transfer) int {
	p := v.Volume(t.volume).Wanted()
	if p.GetSpread() != metapb.Policy_RACK {
		return 1
	}
	out := slices.ContainsFunc(v.ReplicaRecords(t.volume), func(m *metapb.Replica) bool { return m.DiskId == t.from && m.State == metapb.Replica_OUT })
	if t.from == "" || !out && !v.Disk(diskID(t.from)).Drained && placement.OfType(v.Disk(diskID(t.from)), p) {
		return int(p.Replicas)
	}
	racks := map[string]bool{}
	for _, d := range v.Disks() {
		if d.Node != "" && !d.Drained && placement.OfType(d, p) {
			racks[v.Node(d.Node).Rack] = true
		}
	}
	return min(len(racks), int(p.Replicas))
}

// racks counts the racks of some disks.
func (n *network) racks(disks []string) int {
	racks := map[string]bool{}
	for _, id := range disks {
		racks[n.disk(diskID(id)).host.server.rack] = true
	}
	return len(racks)
}

// onDistinctNodes reports whether no two of the disks share a node.
func (n *network) onDistinctNodes(disks []string) bool {
	hosts := map[*host]bool{}
	for _, id := range disks {
		hosts[n.disk(diskID(id)).host] = true
	}
	return len(hosts) == len(disks)
}

// inSync returns the disks of an extent group whose replicas are marked in.
func inSync(v *metadata.View, id block.VolumeID, group *metapb.ExtentGroup) (disks []string) {
	for _, m := range v.ReplicaRecords(id) {
		if m.State == metapb.Replica_IN && slices.Contains(group.Disks, m.DiskId) {
			disks = append(disks, m.DiskId)
		}
	}
	return disks
}

// onlyIn returns the first disk of a that b lacks, or "".
func onlyIn(a, b *metapb.ExtentGroup) string {
	for _, d := range a.Disks {
		if !slices.Contains(b.Disks, d) {
			return d
		}
	}
	return ""
}

// judgeMoves checks every extent group whose disks a command changed.
func (n *network) judgeMoves(before, after *metadata.View) error {
	for id, vol := range volumesOf(before) {
		if vol.GetSource().GetPending() || after.Volume(id) == nil || after.Volume(id).GetRevert().GetPending() {
			continue
		}
		for was := range before.ExtentGroups(id) {
			is := after.ExtentGroup(id, block.GroupIndex(was.Index))
			if slices.Equal(was.Disks, is.Disks) {
				continue
			}
			t, judge := transfer{id, onlyIn(was, is), onlyIn(is, was)}, n.judgeMove
			if t.to == "" {
				judge = n.judgeDrop
			}
			if err := judge(before, after, t, was, is); err != nil {
				return fmt.Errorf("extent group %d of %q moved from %s to %s: %w", was.Index, vol.Name, n.label(t.from), n.label(t.to), err)
			}
			n.countMove(before, t)
		}
	}
	return nil
}

func (n *network) judgeMove(before, after *metadata.View, t transfer, was, is *metapb.ExtentGroup) error {
	if had, has := len(inSync(before, t.volume, was)), len(inSync(after, t.volume, is)); has < had {
		return fmt.Errorf("%d of %d in-sync replicas are left", has, had)
	}
	return n.judgeRacks(before, t, was, is)
}

func (n *network) judgeRacks(v *metadata.View, t transfer, was, is *metapb.ExtentGroup) error {
	o, planned := n.orders[t]
	// A lost disk protects no rack.
	lost := func(d string) bool { return v.Disk(diskID(d)).Lost || slices.Contains(o.lost, d) }
	had, has := n.racks(slices.DeleteFunc(slices.Clone(was.Disks), lost)), n.racks(is.Disks)
	if planned && has < min(had, o.racks, racksToKeep(v, t)) {
		return fmt.Errorf("%d of %d racks are left", has, had)
	}
	return nil
}

// judgeDrop requires the wanted number of replicas in sync, each with every acknowledged write
// synced. A write that is still in flight counts as one that follows the drop.
func (n *network) judgeDrop(before, after *metadata.View, t transfer, was, is *metapb.ExtentGroup) error {
	left := inSync(after, t.volume, is)
	if after.Reclaimable(t.volume) && after.Grant(t.volume).Generation > before.Grant(t.volume).Generation && len(left) > 0 {
		return nil // a Reclaim
	}
	if want := int(after.Volume(t.volume).Wanted().Replicas); len(left) < want {
		return fmt.Errorf("%d in-sync replicas are left, and the volume wants %d", len(left), want)
	}
	for _, id := range left {
		for _, w := range n.disk(diskID(id)).unsynced[t.volume] {
			if at, ok := n.acknowledged[w]; ok {
				return fmt.Errorf("%s has not synced a write that was acknowledged at %v", n.label(id), at)
			}
		}
	}
	return n.judgeRacks(before, t, was, is)
}

// noteWrite and noteSync track the client writes that a replica has not synced.
func (v *volume) noteWrite(m replicaio.Replica, w *block.Request, err error) {
	d, l := handleOf(m).disk, v.net.ledger(v.id)
	if err == nil || errors.Is(err, block.ErrCorrupt) { // a repair completes the write
		l.reached[w] = append(l.reached[w], d)
	}
	if err == nil {
		d.unsynced[v.id] = append(d.unsynced[v.id], w)
	}
}

func (v *volume) noteSync(m replicaio.Replica, err error) {
	if err == nil {
		delete(handleOf(m).disk.unsynced, v.id)
	}
}

// noteDone records when the primary acknowledges a write.
func (v *volume) noteDone(r *block.Request) {
	if r.Op.Mutates() && r.Err == nil {
		v.net.acknowledged[r] = v.now
	}
	v.noteAnswer(r)
}

// judgeWriteThrough fails if the cache epoch rises while write-through is in effect. The write
// history excuses a lost write only after such a rise, so every acknowledged write must survive.
func judgeWriteThrough(before, after *metadata.View) error {
	for id, vol := range volumesOf(before) {
		if isWriteThrough(vol) && after.Volume(id).GetCacheEpoch() > vol.CacheEpoch {
			return fmt.Errorf("the cache epoch of write-through volume %q rose", vol.Name)
		}
	}
	return nil
}

func isWriteThrough(v *metapb.Volume) bool {
	return v.GetPolicy().GetDurability() == metapb.Policy_WRITE_THROUGH
}
