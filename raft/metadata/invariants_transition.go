package metadata

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// CheckTransition returns an error that names the first invariant broken by a change from one state
// to a later one. It is for tests and takes time in proportion to the states.
//
// Deprecated: exported for tests and the simulator only.
func CheckTransition(from, to *View) error {
	if to.index < from.index {
		return broken("index went from %d to %d", from.index, to.index)
	}
	if old, now := from.cluster, to.cluster; old != nil && (old.GetClusterId() != now.GetClusterId() ||
		old.GetExtentSize() != now.GetExtentSize() || old.GetDefaultReplicas() != now.GetDefaultReplicas() &&
		!slices.Contains(to.settings.GetFormerDefaultReplicas(), old.GetDefaultReplicas())) {
		return broken("the cluster changed")
	}
	if len(to.numbered) < len(from.numbered) || !slices.Equal(to.numbered[:len(from.numbered)], from.numbered) {
		return broken("disks changed their numbers")
	}
	if to.level < from.level {
		return broken("the level went from %d to %d", from.level, to.level)
	}
	if err := checkSecurityTransition(from.security, to.security); err != nil {
		return err
	}
	for name := range entries(from.consumers) {
		if to.Consumer(name) == nil {
			return broken("consumer %q is gone", name)
		}
	}
	for id, index := range entries(from.tombstones) {
		if now, ok := to.Tombstone(id); !ok || now != index {
			return broken("the tombstone of %s changed", id)
		}
	}
	for id, old := range entries(from.volumes) {
		now, alive := to.volumes.Get(id)
		if _, dead := to.Tombstone(id); !alive && !dead {
			return broken("volume %q is gone without a tombstone", old.Name)
		}
		if alive {
			if err := checkChange(to, old, now); err != nil {
				return err
			}
		}
	}
	return checkNewRuns(from, to)
}

// checkChange checks two states of one volume.
func checkChange(to *View, old, now *volume) error {
	switch {
	case old.closed() && !now.closed():
		return checkOpening(old, now)
	case beganRevert(old, now):
		return checkRevertTransition(old, now)
	}
	err := cmp.Or(checkVolumeTransition(to, old, now), checkIntegrityTransition(old, now), checkLoadTransition(old, now))
	if err == nil && !old.pending() { // each attempt replaces a pending clone's runs
		err = checkMoves(to, old, now)
	}
	return err
}

func checkVolumeTransition(to *View, old, now *volume) error {
	fixed := func(p metapb.PolicyDifference) bool { return !p.Online || to.level < LevelPlanner }
	renamed := now.Name != old.Name && (to.epoch == 0 || now.Name != displacedName(old.Volume)) &&
		now.deleted() == old.deleted() && now.Binding == old.Binding
	switch {
	case renamed || slices.ContainsFunc(old.Policy.Differences(now.Policy), fixed) || now.CreatedAt != old.CreatedAt || now.Rack != old.Rack:
		return broken("volume %q became %q or got another policy or rack", old.Name, now.Name)
	case now.Snapshot != old.Snapshot, now.GetSource().GetVolumeId() != old.GetSource().GetVolumeId(), now.pending() && !old.pending(),
		!old.pending() && now.GetSource().GetTakenAt() != old.GetSource().GetTakenAt():
		return broken("the source of volume %q changed from %v to %v", old.Name, old.Source, now.Source)
	case old.Wanted().Durability == metapb.Policy_FLUSH && now.Policy.Durability == metapb.Policy_WRITE_THROUGH && old.runs.Len() > 0 && !old.Snapshot:
		return broken("volume %q became write-through without its primary", old.Name)
	case now.Format < old.Format, now.Format != old.Format && now.Format == metapb.Volume_STARTED && old.runs.Len() > 0:
		return broken("the format of volume %q went from %s to %s with %d runs", old.Name, old.Format, now.Format, old.runs.Len())
	case now.Version < old.Version, now.CacheEpoch < old.CacheEpoch, now.Size < old.Size, now.WantedSize < old.WantedSize,
		now.grant.GetGeneration() < old.grant.GetGeneration():
		return broken("volume %q went backwards: %v to %v", old.Name, old.Volume, now.Volume)
	case now.Version == old.Version && !old.same(now):
		return broken("volume %q changed at version %d", old.Name, old.Version)
	case now.grant.GetGeneration() == old.grant.GetGeneration() && old.grant.GetOpened() && !now.grant.GetOpened():
		return broken("volume %q was closed in generation %d", old.Name, old.grant.Generation)
	}
	for _, a := range old.attachments {
		if i := now.attachment(a.Id); i >= 0 && (a.Foreign && !now.attachments[i].Foreign || a.Alone && !now.attachments[i].Alone) {
			return broken("attachment %s of volume %q lost its foreign or alone flag", a.Id, old.Name)
		} else if i >= 0 && !sameMode(a, now.attachments[i]) {
			return broken("attachment %s of volume %q changed its mode", a.Id, old.Name)
		}
	}
	for _, m := range old.members {
		next := now.member(m.DiskId)
		switch {
		case next == nil && to.level >= LevelPlanner && to.vacated(old, m) && now.grant.GetGeneration() > old.grant.GetGeneration():
		case next == nil:
			return broken("disk %s is no longer a member of volume %q", m.DiskId, old.Name)
		case next.Stamp < m.Stamp && !old.pending():
			return broken("the stamp of member %s of volume %q went from %d to %d", m.DiskId, old.Name, m.Stamp, next.Stamp)
		case next.AdmittedGeneration < m.AdmittedGeneration,
			m.State == metapb.Member_OUT && next.State == metapb.Member_IN && next.AdmittedGeneration != now.grant.GetGeneration() && !declared(old, now):
			return broken("member %s of volume %q went from %s, admitted in %d, to %s in %d",
				m.DiskId, old.Name, m.State, m.AdmittedGeneration, next.State, next.AdmittedGeneration)
		case next.MovedGeneration < m.MovedGeneration && (next.MovedGeneration > 0 || !admittedNow(now, next)),
			next.MovedGeneration > m.MovedGeneration && next.MovedGeneration != now.grant.GetGeneration():
			return broken("member %s of volume %q had runs moved in generation %d, and then in %d", m.DiskId, old.Name, m.MovedGeneration, next.MovedGeneration)
		}
	}
	return nil
}

// checkMoves checks that changes to existing runs never lower redundancy: one command moves or adds
// at most one replica, on a disk that is admitted in the current generation, or drops surplus ones.
// A deleted volume needs only one.
func checkMoves(to *View, old, now *volume) error {
	moves := 0
	for index, was := range entries(old.runs) {
		is, allocated := now.runs.Get(index)
		if is == was {
			continue
		}
		place := was.difference(is)
		dropped := slices.ContainsFunc(was[:], func(n diskNumber) bool { return is == was.without(n) })
		if moves++; !allocated || now.Version == old.Version || !dropped && (moves > 1 || place < 0) {
			return broken("run %d of volume %q is no longer allocated, or more than one disk changed", index, old.Name)
		}
		for _, n := range was[:was.count()] {
			if left := now.member(to.numbered[n-1].String()); !is.has(n) && left.GetMovedGeneration() != now.grant.GetGeneration() {
				return broken("run %d of volume %q moved from %v without a leftover record", index, old.Name, left)
			}
		}
		switch admitted := to.admittedDisks(now); {
		case dropped && reclaimed(to, old, now) && is.among(to.trustedDisks(now)) > 0:
		case dropped && is.among(admitted) < int(now.Wanted().Replicas):
			return broken("run %d of volume %q dropped a replica and kept only %d in sync", index, old.Name, is.among(admitted))
		case dropped:
		case !now.grant.Opened || !admitted[is[place]] || is.among(to.disksIn(now)) < was.among(to.disksIn(old)):
			return broken("run %d of volume %q moved from %v to %v, which lowers its redundancy", index, old.Name, was, is)
		case was.has(is[place]) || !to.aloneOnNode(is, is[place]):
			return broken("run %d of volume %q moved to a node which has it already", index, old.Name)
		}
	}
	return nil
}

// declared reports whether an operator declared a loss between two states.
func declared(old, now *volume) bool {
	return now.CacheEpoch > old.CacheEpoch && now.grant.GetGeneration() > old.grant.GetGeneration() && !now.grant.GetOpened()
}

// same reports whether two states of a volume are equal, apart from the integrity record.
func (v *volume) same(o *volume) bool {
	return (v.Volume == o.Volume || proto.Equal(versioned(v.Volume), versioned(o.Volume))) && proto.Equal(v.grant, o.grant) && proto.Equal(v.move, o.move) && v.runs.Len() == o.runs.Len() &&
		slices.EqualFunc(v.members, o.members, sameButForStamps) &&
		slices.EqualFunc(v.attachments, o.attachments, func(a, b *metapb.Attachment) bool { return proto.Equal(a, b) })
}

// checkNewRuns checks that new runs are on distinct nodes. Older runs need not be, because a disk
// can be moved to a node that has another replica.
func checkNewRuns(from, to *View) error {
	for id, vol := range entries(to.volumes) {
		allocated := newRuns()
		if old, ok := from.volumes.Get(id); ok && old.closed() { // its runs are not new
			continue
		} else if ok {
			allocated = old.runs
		}
		if allocated.Len() == vol.runs.Len() || vol.pending() { // a clone inherits its placement
			continue
		}
		for index, r := range entries(vol.runs) {
			if _, ok := allocated.Get(index); ok {
				continue
			}
			nodes := map[string]bool{}
			for _, n := range r[:r.count()] {
				node := to.Disk(to.numbered[n-1]).Node
				if node == "" || nodes[node] {
					return broken("run %d of volume %q was allocated on node %q twice", index, vol.Name, node)
				}
				nodes[node] = true
			}
		}
	}
	return nil
}
