package metadata

import (
	"bytes"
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
	fixed := func(p metapb.PolicyDifference) bool { return !p.Online }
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
		case next == nil && to.vacated(old, m) && now.grant.GetGeneration() > old.grant.GetGeneration():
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

func checkIntegrityTransition(old, now *volume) error {
	was, is := old.Integrity, now.Integrity
	switch scrubbed := is.GetLast().GetId() > was.GetLast().GetId(); {
	case is.GetScrubs() < was.GetScrubs(), is.GetLast().GetId() < was.GetLast().GetId():
		return broken("the scrubs of volume %q went backwards: %v to %v", old.Name, was, is)
	case is.GetComplete() && !was.GetComplete() && !scrubbed && now.runs.Len() > 0:
		return broken("the checksums of volume %q became complete without a scrub", old.Name)
	}
	return nil
}

// versioned returns the part of a volume that changes only with its version.
func versioned(v *metapb.Volume) *metapb.Volume {
	v = proto.CloneOf(v)
	v.Integrity, v.Load, v.Schedules, v.ClaimState = nil, nil, nil, nil
	return v
}

func checkLoadTransition(old, now *volume) error {
	switch {
	case old.overwriting() != now.overwriting():
		return nil
	case old.Load.Content() != now.Load.Content(), !old.Loading() && !proto.Equal(old.Load, now.Load):
		return broken("the load of volume %q changed from %v to %v", old.Name, old.Load, now.Load)
	case !now.Loading():
		return nil
	case now.Size != old.Size && now.Standby() == nil || now.Format != old.Format && !now.overwriting():
		return broken("volume %q was resized or formatted before it was loaded", old.Name)
	case now.CacheEpoch == old.CacheEpoch && now.Loaded() < old.Loaded():
		return broken("the load of volume %q went back from offset %d to %d", old.Name, old.Loaded(), now.Loaded())
	}
	for _, a := range now.attachments {
		if old.attachment(a.Id) < 0 && a.Node != now.Load.Loader {
			return broken("volume %q was attached to node %q, which is not its loader", old.Name, a.Node)
		}
	}
	return nil
}

// reclaimed reports whether a volume may have given up a replica between two states: it is deleted
// or goes with one that is, and its primary was fenced.
func reclaimed(to *View, old, now *volume) bool {
	return (now.awaitsPurge() || to.goesWithSource(now)) &&
		now.grant.GetGeneration() > old.grant.GetGeneration() && !now.grant.GetOpened()
}

// beganRevert reports whether a revert was requested between two states of a volume.
func beganRevert(old, now *volume) bool {
	return now.Revert.GetFromVersion() != old.Revert.GetFromVersion()
}

// checkRevertTransition replaces the other transition checks for the command that begins a revert.
func checkRevertTransition(old, now *volume) error {
	resized := now.Size != old.WantedSize && old.Standby() == nil // a promotion restores the size
	switch {
	case now.Revert.GetFromVersion() != old.Version || len(old.attachments) > 0 && !now.discarding() || len(now.attachments) > 0:
		return broken("volume %q was reverted while attached, or from another version than %d", old.Name, old.Version)
	case now.Name != old.Name, now.Rack != old.Rack, resized, now.WantedSize != now.Size,
		!proto.Equal(now.Source, old.Source), !proto.Equal(now.Wanted(), old.Wanted()):
		return broken("a revert changed volume %v to %v", old.Volume, now.Volume)
	case now.Revert.Generation <= old.grant.GetGeneration(), now.CacheEpoch <= old.CacheEpoch, now.runs.Len() > 0:
		return broken("a revert of volume %q kept its generation, cache epoch or runs", old.Name)
	}
	for _, m := range old.members {
		if next := now.member(m.DiskId); next.GetState() != metapb.Member_OUT || next.GetMovedGeneration() == 0 || next.AdmittedGeneration < now.Revert.Generation {
			return broken("a revert of volume %q left no leftover record for disk %s", old.Name, m.DiskId)
		}
	}
	return nil
}

func checkSecurityTransition(from, to *metapb.Security) error {
	switch {
	case from == nil || proto.Equal(from, to):
		return nil
	case to.GetVersion() <= from.Version:
		return broken("the security state changed, and its version went from %d to %d", from.Version, to.GetVersion())
	case !modeFollows(from.Trust.Mode, to.Trust.Mode):
		return broken("the TLS mode went from %s to %s", from.Trust.Mode.Text(), to.Trust.Mode.Text())
	case !bytes.Equal(from.Trust.Ca, to.Trust.Ca) && (len(from.Trust.PreviousCa) > 0 || !bytes.Equal(from.Trust.Ca, to.Trust.PreviousCa)):
		return broken("a new CA displaced one that was still trusted")
	}
	return nil
}

// checkOpening replaces the other transition checks for the command that opens a closed volume.
func checkOpening(old, now *volume) error {
	switch {
	case now.Version <= old.Version, now.CacheEpoch < old.CacheEpoch, now.Size < old.Size, now.grant.GetGeneration() <= old.grant.Generation,
		now.Revert.GetGeneration() < old.Revert.GetGeneration():
		return broken("volume %q went backwards when it opened: %v to %v", old.Name, old.Volume, now.Volume)
	case now.runs.Len() > 0 && now.Format != metapb.Volume_DONE, now.Loading() && !now.Load.Suspended:
		return broken("volume %q opened, and may be formatted or loaded again", old.Name)
	}
	return nil
}
