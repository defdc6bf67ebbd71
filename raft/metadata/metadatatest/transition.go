// Package metadatatest checks the steps of the metadata state machine, for tests and the simulator.
// It reads states only as other packages do, and shares no rule with Apply.
package metadatatest

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// CheckTransition returns an error that names the first invariant broken by a change from one state
// to a later one. It takes time in proportion to the states.
func CheckTransition(from, to *metadata.View) error {
	if err := cmp.Or(checkCluster(from, to), checkPermanent(from, to), checkSecurity(from.Security(), to.Security())); err != nil {
		return err
	}
	for _, vol := range from.Volumes(metadata.Position{}, 0) {
		id := volumeID(vol.Id)
		if _, dead := to.Tombstone(id); !dead && to.Volume(id) == nil {
			return broken("volume %q is gone without a tombstone", vol.Name)
		}
	}
	for _, vol := range to.Volumes(metadata.Position{}, 0) {
		old, now := read(from, vol.Id), read(to, vol.Id)
		if err := cmp.Or(checkChange(old, now), checkNewExtentGroups(old, now)); err != nil {
			return err
		}
	}
	return nil
}

func broken(format string, args ...any) error {
	return fmt.Errorf("broken invariant: %s", fmt.Sprintf(format, args...))
}

func checkCluster(from, to *metadata.View) error {
	old, now := from.Cluster(), to.Cluster()
	switch {
	case to.Index() < from.Index():
		return broken("index went from %d to %d", from.Index(), to.Index())
	case to.StoredLevel() < from.StoredLevel():
		return broken("the level went from %d to %d", from.StoredLevel(), to.StoredLevel())
	case old == nil:
	case old.ClusterId != now.GetClusterId(), old.ExtentSize != now.GetExtentSize(),
		old.DefaultReplicas != now.GetDefaultReplicas() && !slices.Contains(to.Settings().GetFormerDefaultReplicas(), old.DefaultReplicas):
		return broken("the cluster changed")
	}
	for _, c := range from.Consumers() {
		if to.Consumer(c.Name) == nil {
			return broken("consumer %q is gone", c.Name)
		}
	}
	return nil
}

// checkPermanent checks the records that no command may change or remove.
func checkPermanent(from, to *metadata.View) error {
	old, now := slices.Collect(from.DisksByNumber()), slices.Collect(to.DisksByNumber())
	if len(now) < len(old) || !slices.Equal(now[:len(old)], old) {
		return broken("disks changed their numbers")
	}
	for id, index := range from.Tombstones() {
		if now, ok := to.Tombstone(id); !ok || now != index {
			return broken("the tombstone of %s changed", id)
		}
	}
	return nil
}

func checkSecurity(from, to *metapb.Security) error {
	switch was, is := from.GetTrust(), to.GetTrust(); {
	case from == nil || proto.Equal(from, to):
	case to.GetVersion() <= from.Version:
		return broken("the security state changed, and its version went from %d to %d", from.Version, to.GetVersion())
	case is.Mode != was.Mode && is.Mode != was.Mode+1 && is.Mode != metapb.TLSMode_TLS_OPTIONAL:
		return broken("the TLS mode went from %s to %s", was.Mode.Text(), is.Mode.Text())
	case !bytes.Equal(was.Ca, is.Ca) && (len(was.PreviousCa) > 0 || !bytes.Equal(was.Ca, is.PreviousCa)):
		return broken("a new CA displaced one that was still trusted")
	}
	return nil
}

// checkChange checks two states of one volume.
func checkChange(old, now *volume) error {
	switch {
	case old.Volume == nil:
		return nil
	case old.Recovery != nil && now.Recovery == nil:
		return checkOpening(old, now)
	case now.Revert.GetFromVersion() != old.Revert.GetFromVersion():
		return checkRevert(old, now)
	}
	err := cmp.Or(checkVolume(old, now), checkAttachments(old, now), checkReplicas(old, now), checkIntegrity(old, now), checkLoad(old, now))
	if err == nil && !old.pending() { // each attempt replaces a pending clone's extent groups
		err = checkMoves(old, now)
	}
	return err
}

// checkOpening checks the command that opens a volume after a quorum recovery.
func checkOpening(old, now *volume) error {
	switch {
	case now.Version <= old.Version, now.CacheEpoch < old.CacheEpoch, now.Size < old.Size, now.generation() <= old.generation(),
		now.Revert.GetGeneration() < old.Revert.GetGeneration():
		return broken("volume %q went backwards when it opened: %v to %v", old.Name, old.Volume, now.Volume)
	case len(now.extentGroups) > 0 && now.Format != metapb.Volume_DONE, now.Loading() && !now.Load.Suspended:
		return broken("volume %q opened, and may be formatted or loaded again", old.Name)
	}
	return nil
}

// checkRevert checks the command that begins a revert, or discards the content for a restore.
func checkRevert(old, now *volume) error {
	resized := now.Size != old.WantedSize && old.Standby() == nil // a promotion restores the size
	discarding := now.overwriting() && now.Overwrite.Discarded
	switch {
	case now.Revert.GetFromVersion() != old.Version || len(old.attachments) > 0 && !discarding || len(now.attachments) > 0:
		return broken("volume %q was reverted while attached, or from another version than %d", old.Name, old.Version)
	case now.Name != old.Name, now.Rack != old.Rack, resized, now.WantedSize != now.Size,
		!proto.Equal(now.Source, old.Source), !proto.Equal(now.Wanted(), old.Wanted()):
		return broken("a revert changed volume %v to %v", old.Volume, now.Volume)
	case now.Revert.Generation <= old.generation(), now.CacheEpoch <= old.CacheEpoch, len(now.extentGroups) > 0:
		return broken("a revert of volume %q kept its generation, cache epoch or runs", old.Name)
	}
	for _, m := range old.replicas {
		if next := now.replica(m.DiskId); next.GetState() != metapb.Replica_OUT || next.GetMovedGeneration() == 0 || next.AdmittedGeneration < now.Revert.Generation {
			return broken("a revert of volume %q left no leftover record for disk %s", old.Name, m.DiskId)
		}
	}
	return nil
}

func checkVolume(old, now *volume) error {
	fixed := func(p metapb.PolicyDifference) bool { return !p.Online }
	base, suffixed := strings.CutSuffix(now.Name, "."+old.Id[:8])
	displaced := now.view.Epoch() > 0 && suffixed && strings.HasPrefix(old.Name, base) // by a volume that a recovery adopted
	renamed := now.Name != old.Name && !displaced && (now.Deletion == nil) == (old.Deletion == nil) && now.Binding == old.Binding
	switch {
	case renamed || slices.ContainsFunc(old.Policy.Differences(now.Policy), fixed) || now.CreatedAt != old.CreatedAt || now.Rack != old.Rack:
		return broken("volume %q became %q or got another policy or rack", old.Name, now.Name)
	case now.Snapshot != old.Snapshot, now.Source.GetVolumeId() != old.Source.GetVolumeId(), now.pending() && !old.pending(),
		!old.pending() && now.Source.GetTakenAt() != old.Source.GetTakenAt():
		return broken("the source of volume %q changed from %v to %v", old.Name, old.Source, now.Source)
	case old.Wanted().Durability == metapb.Policy_FLUSH && now.Policy.Durability == metapb.Policy_WRITE_THROUGH && len(old.extentGroups) > 0 && !old.Snapshot:
		return broken("volume %q became write-through without its primary", old.Name)
	case now.Format < old.Format, now.Format != old.Format && now.Format == metapb.Volume_STARTED && len(old.extentGroups) > 0:
		return broken("the format of volume %q went from %s to %s with %d runs", old.Name, old.Format, now.Format, len(old.extentGroups))
	case now.Version < old.Version, now.CacheEpoch < old.CacheEpoch, now.Size < old.Size, now.WantedSize < old.WantedSize,
		now.generation() < old.generation():
		return broken("volume %q went backwards: %v to %v", old.Name, old.Volume, now.Volume)
	case now.Version == old.Version && !old.same(now):
		return broken("volume %q changed at version %d", old.Name, old.Version)
	case now.generation() == old.generation() && old.grant.GetOpened() && !now.grant.GetOpened():
		return broken("volume %q was closed in generation %d", old.Name, old.generation())
	}
	return nil
}

func checkAttachments(old, now *volume) error {
	for _, a := range old.attachments {
		switch next := now.attachment(a.Id); {
		case next == nil:
		case a.Foreign && !next.Foreign, a.Alone && !next.Alone:
			return broken("attachment %s of volume %q lost its foreign or alone flag", a.Id, old.Name)
		case a.ReadOnly != next.ReadOnly, a.Shared != next.Shared, a.SoleWriter != next.SoleWriter:
			return broken("attachment %s of volume %q changed its mode", a.Id, old.Name)
		}
	}
	return nil
}

func checkReplicas(old, now *volume) error {
	declaredLost := now.CacheEpoch > old.CacheEpoch && fenced(old, now)
	for _, m := range old.replicas {
		switch next := now.replica(m.DiskId); {
		case next == nil && m.MovedGeneration == 0 && !old.hasDataOn(m.DiskId) && now.generation() > old.generation():
		case next == nil:
			return broken("disk %s no longer has a replica of volume %q", m.DiskId, old.Name)
		case next.Stamp < m.Stamp && !old.pending():
			return broken("the stamp of replica %s of volume %q went from %d to %d", m.DiskId, old.Name, m.Stamp, next.Stamp)
		case next.AdmittedGeneration < m.AdmittedGeneration,
			m.State == metapb.Replica_OUT && next.State == metapb.Replica_IN && !now.admitted(m.DiskId) && !declaredLost:
			return broken("replica %s of volume %q went from %s, admitted in %d, to %s in %d",
				m.DiskId, old.Name, m.State, m.AdmittedGeneration, next.State, next.AdmittedGeneration)
		case next.MovedGeneration < m.MovedGeneration && (next.MovedGeneration > 0 || !now.admitted(m.DiskId)),
			next.MovedGeneration > m.MovedGeneration && next.MovedGeneration != now.generation():
			return broken("replica %s of volume %q had extent groups moved in generation %d, and then in %d", m.DiskId, old.Name, m.MovedGeneration, next.MovedGeneration)
		}
	}
	return nil
}

// fenced reports whether a generation has begun that no primary has taken over yet.
func fenced(old, now *volume) bool {
	return now.generation() > old.generation() && !now.grant.GetOpened()
}

func checkIntegrity(old, now *volume) error {
	was, is := old.Integrity, now.Integrity
	switch scrubbed := is.GetLast().GetId() > was.GetLast().GetId(); {
	case is.GetScrubs() < was.GetScrubs(), is.GetLast().GetId() < was.GetLast().GetId():
		return broken("the scrubs of volume %q went backwards: %v to %v", old.Name, was, is)
	case is.GetComplete() && !was.GetComplete() && !scrubbed && len(now.extentGroups) > 0:
		return broken("the checksums of volume %q became complete without a scrub", old.Name)
	}
	return nil
}

func checkLoad(old, now *volume) error {
	switch {
	case old.overwriting() != now.overwriting():
		return nil
	case old.Filling() && len(now.Missing().Without(old.Missing())) > 0:
		return broken("volume %q lacks ranges again that were filled", old.Name)
	case old.Filling():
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
		if old.attachment(a.Id) == nil && a.Node != now.Load.Loader {
			return broken("volume %q was attached to node %q, which is not its loader", old.Name, a.Node)
		}
	}
	return nil
}

// checkMoves checks that changes to existing extent groups never lower redundancy: one command moves or
// adds at most one replica of each group, on one disk that is admitted in the current generation, or drops
// surplus ones. A deleted volume needs only one.
func checkMoves(old, now *volume) error {
	var placement []string // of the first group that has changed
	for _, index := range slices.Sorted(maps.Keys(old.extentGroups)) {
		was := old.extentGroups[index]
		is, allocated := now.extentGroups[index]
		if slices.Equal(is, was) {
			continue
		}
		target, dropped := newDisk(was, is), droppedOne(was, is)
		if placement == nil {
			placement = is
		}
		if !allocated || now.Version == old.Version || !dropped && (!slices.Equal(is, placement) || target == "") {
			return broken("extent group %d of volume %q is no longer allocated, or more than one disk changed", index, old.Name)
		}
		for _, disk := range was {
			if left := now.replica(disk); !slices.Contains(is, disk) && left.GetMovedGeneration() != now.generation() {
				return broken("extent group %d of volume %q moved from %v without a leftover record", index, old.Name, left)
			}
		}
		switch {
		case dropped && now.awaitsPurge() && fenced(old, now) && slices.ContainsFunc(is, now.trusted):
		case dropped && count(is, now.admitted) < int(now.Wanted().Replicas):
			return broken("extent group %d of volume %q dropped a replica and kept only %d in sync", index, old.Name, count(is, now.admitted))
		case dropped:
		case !now.grant.Opened || !now.admitted(target) || count(is, now.inSync) < count(was, old.inSync):
			return broken("extent group %d of volume %q moved from %v to %v, which lowers its redundancy", index, old.Name, was, is)
		case slices.Contains(was, target) || !now.aloneOnNode(is, target):
			return broken("extent group %d of volume %q moved to a node which has it already", index, old.Name)
		}
	}
	return nil
}

// newDisk returns the disk that replaces one of an extent group's disks or is appended, or "" for any
// other change.
func newDisk(was, is []string) (disk string) {
	for i := range is {
		switch {
		case i < len(was) && is[i] == was[i]:
		case disk != "" || len(is) < len(was):
			return ""
		default:
			disk = is[i]
		}
	}
	return disk
}

func droppedOne(was, is []string) bool {
	for i := range was {
		if slices.Equal(is, slices.Concat(was[:i], was[i+1:])) {
			return true
		}
	}
	return false
}

func count(disks []string, match func(string) bool) (n int) {
	for _, disk := range disks {
		if match(disk) {
			n++
		}
	}
	return n
}

// checkNewExtentGroups checks that new extent groups are on distinct nodes. Older groups need not be,
// because a disk can be moved to a node that has another replica.
func checkNewExtentGroups(old, now *volume) error {
	if old.GetRecovery() != nil || now.pending() { // it gets its groups from the disks, or from its source
		return nil
	}
	for index, disks := range now.extentGroups {
		if old.extentGroups[index] == nil && slices.ContainsFunc(disks, func(disk string) bool { return !now.aloneOnNode(disks, disk) }) {
			return broken("extent group %d of volume %q was allocated on one node twice, or on none", index, now.Name)
		}
	}
	return nil
}
