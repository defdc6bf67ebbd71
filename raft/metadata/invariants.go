package metadata

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/benbjohnson/immutable"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Check returns an error that names the first invariant that a state breaks. Decode and NewEpoch
// check every state that they return. It takes time in proportion to the state.
func Check(v *View) error {
	if v.cluster == nil {
		if v.nodes.Len()+v.disks.Len()+v.volumes.Len()+v.tombstones.Len()+v.outages.Len()+len(v.events.kept)+len(v.archive.groups()) > 0 || v.security != nil {
			return broken("there is state before the cluster was initialised")
		}
		return nil
	}
	for _, check := range []func(*View) error{checkCluster, checkSecurity, checkDisks, checkVolumes, checkTombstones, checkConsumers, checkEvents, checkArchive, checkOutages} {
		if err := check(v); err != nil {
			return err
		}
	}
	return nil
}

func broken(format string, args ...any) error {
	return fmt.Errorf("broken invariant: %s", fmt.Sprintf(format, args...))
}

func checkCluster(v *View) error {
	d := draft{View: *emptyView()}
	if err := d.initCluster(v.cluster); err != nil {
		return broken("cluster: %v", err)
	}
	if v.epoch > MaxEpoch {
		return broken("the epoch is %d", v.epoch)
	}
	if v.rebalance.GetRate() < 0 {
		return broken("the rebalance settings are %v", v.rebalance)
	}
	for _, r := range v.settings.GetRepositories() {
		if !validRepository(r.Target, r.RepositoryId) || v.Repository(r.Target) != r.RepositoryId || v.level < RepositoryLevel {
			return broken("a state of level %d knows the repository %v", v.level, r)
		}
	}
	for name, n := range entries(v.nodes) {
		if err := checkNode(n); err != nil || n.Name != name || n.Up || n.SeenAt != 0 || n.Role != metapb.Node_ROLE_UNSPECIFIED {
			return broken("node %q is stored as %q, up %t, seen at %d: %v", n.Name, name, n.Up, n.SeenAt, err)
		}
	}
	return nil
}

func checkDisks(v *View) error {
	if len(v.numbered) != v.disks.Len() {
		return broken("%d disks have %d numbers", v.disks.Len(), len(v.numbered))
	}
	for i, id := range v.numbered {
		d, ok := v.disks.Get(id)
		if !ok || d.number != diskNumber(i+1) || d.Id != id.String() {
			return broken("disk %s does not have number %d", id, i+1)
		}
		if err := checkDisk(d.Disk); err != nil {
			return broken("%v", err)
		}
		if err := checkCorruption(d.Disk); err != nil {
			return err
		}
		if d.ExtentGroups != 0 {
			return broken("disk %s has a stored run count of %d", id, d.ExtentGroups)
		}
		if v.Node(d.Node) == nil && (d.Node != "" || d.State != metapb.Disk_FAILED) {
			return broken("disk %s is on node %q, which is not registered", id, d.Node)
		}
	}
	return nil
}

func checkVolumes(v *View) error {
	if v.names.Len() != v.volumes.Len() {
		return broken("%d volumes have %d names", v.volumes.Len(), v.names.Len())
	}
	sums := draft{View: *emptyView()}
	for id, vol := range entries(v.volumes) {
		if named, ok := v.names.Get(vol.Name); !ok || named != id || vol.id != id || vol.Id != id.String() {
			return broken("volume %s is not the one called %q", id, vol.Name)
		}
		if _, dead := v.Tombstone(id); dead {
			return broken("volume %q uses the deleted id %s", vol.Name, id)
		}
		if err := checkWholeVolume(v, vol); err != nil {
			return err
		}
		sums.account(vol)
	}
	switch {
	case !sameTree(sums.descents, v.descents):
		return broken("the family index does not match the volumes")
	case !sameTree(sums.claimants, v.claimants):
		return broken("the index of claims does not match the volumes")
	case !sameTree(sums.groups, v.groups):
		return broken("the index of group snapshots does not match the volumes")
	case !sameTree(sums.deleted, v.deleted):
		return broken("the index of deleted volumes does not match the volumes")
	case !sameTree(sums.preallocated, v.preallocated):
		return broken("the index of preallocated volumes does not match the volumes")
	case !sameTree(sums.busy, v.busy):
		return broken("the index of busy volumes does not match the volumes")
	case sums.totals.demand != v.totals.demand || !sameTree(sums.totals.pinned, v.totals.pinned) || !sameTree(sums.totals.typed, v.totals.typed):
		return broken("the provisioned total is %v, but the volumes add up to %v", v.ProvisionedSizes(), sums.ProvisionedSizes())
	case sums.totals.attachments != v.totals.attachments || !sameTree(sums.totals.attachedAt, v.totals.attachedAt):
		return broken("the attachment count is %d, but the volumes have %d, or the counts per node differ", v.totals.attachments, sums.totals.attachments)
	}
	return nil
}

func checkWholeVolume(v *View, vol *volume) error {
	for _, check := range []func(*View, *volume) error{
		checkVolume, checkNoPendingClones, checkRevert, checkAttachments, checkSharing, checkShare, checkReplicas, checkExtentGroups, checkPolicies,
		checkFamily, checkGroup, checkMove, checkIntegrity, checkLoad, checkRecovery, checkDeletion, checkClaimState, checkOverwrite, checkReclaim,
	} {
		if err := check(v, vol); err != nil {
			return err
		}
	}
	return nil
}

func checkVolume(v *View, vol *volume) error {
	if err := ValidateName(vol.Name); err != nil {
		return broken("%v", err)
	}
	if err := cmp.Or(vol.Policy.Validate(), block.ValidateSize(vol.Size), block.ValidateSize(vol.WantedSize), checkOptionalRack(vol.Rack)); err != nil {
		return broken("volume %q: %v", vol.Name, err)
	}
	g := vol.grant
	switch {
	case vol.Format == metapb.Volume_FORMAT_UNSPECIFIED:
		return broken("volume %q has no format", vol.Name)
	case vol.Size > vol.WantedSize:
		return broken("volume %q has %d bytes and wants only %d", vol.Name, vol.Size, vol.WantedSize)
	case vol.Version == 0 || vol.CacheEpoch == 0:
		return broken("volume %q has version %d and cache epoch %d", vol.Name, vol.Version, vol.CacheEpoch)
	case vol.unserved() && vol.Size != vol.WantedSize:
		return broken("volume %q has no primary and waits for its growth", vol.Name)
	case g != nil && (g.Generation == 0 || g.Generation >= vol.Version),
		g != nil && g.Node == "" && (g.Opened || g.Process != "" || len(vol.records) > 0 && !vol.closed()):
		return broken("volume %q at version %d has generation %d on node %q", vol.Name, vol.Version, g.Generation, g.Node)
	}
	return nil
}

// checkNoPendingClones checks a volume's links to its source and to its pending clones.
func checkNoPendingClones(v *View, vol *volume) error {
	if vol.Snapshot && (vol.Source == nil || vol.Size != vol.WantedSize) {
		return broken("snapshot %q has no source, or grows", vol.Name)
	}
	for i, text := range vol.PendingClones {
		id, err := parseVolume(text)
		made, ok := v.volumes.Get(id)
		if err != nil || !ok || !made.pending() || made.clonedFrom() != vol.Id || slices.Contains(vol.PendingClones[:i], text) {
			return broken("volume %s is not a pending clone of volume %q, or is listed twice", text, vol.Name)
		}
	}
	if !vol.pending() {
		return nil
	}
	id, err := parseVolume(vol.clonedFrom())
	source, ok := v.volumes.Get(id)
	switch {
	case err != nil || !ok || source.pending() || !slices.Contains(source.PendingClones, vol.Id):
		return broken("volume %q is a pending clone of volume %s, which does not list it", vol.Name, vol.clonedFrom())
	case vol.grant.GetOpened(), len(vol.attachments) > 0, len(vol.PendingClones) > 0, vol.Size < source.WantedSize:
		return broken("volume %q is pending, but is in use or smaller than its source %q", vol.Name, source.Name)
	}
	return nil
}

func checkAttachments(v *View, vol *volume) error {
	for i, a := range vol.attachments {
		if err := checkAttachment(a); err != nil {
			return broken("%v", err)
		}
		switch {
		case i > 0 && vol.attachments[i-1].Node >= a.Node:
			return broken("the attachments of volume %q are not in order at node %q", vol.Name, a.Node)
		case len(vol.attachments) > 1 && !a.ReadOnly && !a.Shared:
			return broken("volume %q has %d attachments, and node %q writes", vol.Name, len(vol.attachments), a.Node)
		case slices.ContainsFunc(vol.attachments[:i], func(o *metapb.Attachment) bool { return o.Id == a.Id }):
			return broken("attachment %s of volume %q is listed twice", a.Id, vol.Name)
		case a.Alone && len(vol.attachments) > 1:
			return broken("attachment %s of volume %q is exclusive, but there are %d others", a.Id, vol.Name, len(vol.attachments)-1)
		case a.Foreign && !a.ReadOnly && vol.Format == metapb.Volume_STARTED:
			return broken("attachment %s of volume %q is foreign, and may write during formatting", a.Id, vol.Name)
		case vol.Snapshot && !a.ReadOnly:
			return broken("node %q writes to snapshot %q", a.Node, vol.Name)
		case a.VolumeId != vol.Id:
			return broken("attachment %s is of volume %s, stored with %s", a.Id, a.VolumeId, vol.Id)
		case !digestMatches(a):
			return broken("attachment %s has a digest of another token", a.Id)
		case a.Revoking && vol.unserved():
			return broken("attachment %s is being revoked, but the volume has no primary", a.Id)
		}
	}
	return nil
}

// checkSharing counts instead of comparing pairs, because a volume may have thousands of readers.
func checkSharing(v *View, vol *volume) error {
	writers, all := vol.writers(), len(vol.attachments)
	if writers > maxWriters || writers > 0 && all > 1 && vol.awaitsHeader() {
		return broken("volume %q has %d writers among %d attachments in format %s", vol.Name, writers, all, vol.Format)
	}
	for _, a := range vol.attachments {
		switch {
		case !a.Shared && writers > 0 && all > 1, a.SoleWriter && writers > 1:
			return broken("node %q has not agreed to the %d writers of volume %q", a.Node, writers, vol.Name)
		case vol.sharedWithoutFormat(a) && !a.Foreign:
			return broken("the shared attachment %s may format volume %q", a.Id, vol.Name)
		}
	}
	return nil
}

func checkReplicas(v *View, vol *volume) error {
	for i, m := range vol.records {
		id, err := parseDisk(m.DiskId)
		if err != nil {
			return broken("%v", err)
		}
		switch {
		case i > 0 && vol.records[i-1].DiskId >= m.DiskId:
			return broken("the replicas of volume %q are not in order at %s", vol.Name, id)
		case v.Disk(id) == nil:
			return broken("replica %s of volume %q is not a registered disk", id, vol.Name)
		case m.State != metapb.Replica_IN && m.State != metapb.Replica_OUT:
			return broken("replica %s of volume %q is %s", id, vol.Name, m.State)
		case m.Chosen && m.State != metapb.Replica_IN:
			return broken("replica %s of volume %q was chosen and is %s", id, vol.Name, m.State)
		case m.Leaving, m.Leftover, m.Full, m.MovedGeneration > vol.grant.GetGeneration():
			return broken("replica %s of volume %q had extent groups moved in generation %d of %d", id, vol.Name, m.MovedGeneration, vol.grant.GetGeneration())
		case m.AdmittedGeneration > vol.grant.GetGeneration(),
			m.AdmittedGeneration == 0 && (m.State == metapb.Replica_IN || m.Incarnation != nil):
			return broken("replica %s of volume %q is %s, admitted in generation %d of %d",
				id, vol.Name, m.State, m.AdmittedGeneration, vol.grant.GetGeneration())
		}
	}
	return nil
}

func checkExtentGroups(v *View, vol *volume) error {
	replicas := v.disksIn(vol)
	all := v.Geometry().ExtentGroups(vol.WantedSize)
	for index, r := range entries(vol.extentGroups) {
		if int64(index) >= all {
			return broken("volume %q has extent group %d of %d", vol.Name, index, all)
		}
		if r.count() < int(vol.Policy.Replicas) || slices.ContainsFunc(r[r.count():], func(n diskNumber) bool { return n != 0 }) {
			return broken("extent group %d of volume %q has %d replicas", index, vol.Name, r.count())
		}
		someIn := false
		for i, n := range r[:r.count()] {
			in, known := replicas[n]
			if !known || slices.Contains(r[:i], n) {
				return broken("extent group %d of volume %q is on disk number %d, which has no replica or is listed twice", index, vol.Name, n)
			}
			someIn = someIn || in
		}
		if !someIn {
			return broken("extent group %d of volume %q has no in-sync replica", index, vol.Name)
		}
	}
	return nil
}

// checkPolicies checks that the effective policy is what the wanted one and the extent groups imply.
func checkPolicies(v *View, vol *volume) error {
	if err := vol.Wanted().Validate(); err != nil {
		return broken("volume %q: %v", vol.Name, err)
	}
	implied := vol.changed()
	implied.recountReplicas()
	switch {
	case !proto.Equal(implied.Policy, vol.Policy), !proto.Equal(implied.WantedPolicy, vol.WantedPolicy),
		vol.awaitsWriteThrough() && (vol.Policy.Durability != metapb.Policy_FLUSH || vol.extentGroups.Len() == 0):
		return broken("volume %q with %d replicas has the policy %v and wants %v", vol.Name, vol.fewestReplicas(), vol.Policy, vol.WantedPolicy)
	}
	return nil
}

func checkFamily(v *View, vol *volume) error {
	_, indexed := vol.descent()
	if indexed != (vol.Source != nil) || vol.Family != "" && !indexed || v.family(vol).IsZero() {
		return broken("volume %q has the family %q and the source %v", vol.Name, vol.Family, vol.Source)
	}
	return nil
}

func checkMove(v *View, vol *volume) error {
	if err := validateMove(vol.move); err != nil {
		return broken("volume %q: %v", vol.Name, err)
	}
	for _, index := range vol.move.GetExtentGroups() {
		if _, ok := v.afterMove(vol, vol.move, index); !ok {
			return broken("the move of volume %q does not apply to extent group %d", vol.Name, index)
		}
	}
	return nil
}

func checkTombstones(v *View) error {
	for id, index := range entries(v.tombstones) {
		if index == 0 || index > v.index {
			return broken("volume %s was deleted at index %d of %d", id, index, v.index)
		}
	}
	return nil
}

func checkConsumers(v *View) error {
	for name, c := range entries(v.consumers) {
		if err := checkNameAndRack(c.Name, c.Rack); err != nil || c.Name != name {
			return broken("consumer %q is stored as %q: %v", c.Name, name, err)
		}
	}
	return nil
}

// sameTree reports whether two trees have the same entries.
func sameTree[K, V comparable](a, b *immutable.SortedMap[K, V]) bool {
	return maps.Equal(maps.Collect(entries(a)), maps.Collect(entries(b)))
}

func checkEvents(v *View) error {
	if len(v.events.kept) > EventsKept {
		return broken("%d events are kept", len(v.events.kept))
	}
	index, ordinal := v.events.forgotten, int64(-1) // the ring may hold only some of one command's events
	for _, e := range v.events.kept {
		if e.Index < index || e.Index > v.index || e.Index == index && int64(e.Ordinal) <= ordinal {
			return broken("event %d of index %d comes after index %d, ordinal %d", e.Ordinal, e.Index, index, ordinal)
		}
		if !eventType(e.Type) {
			return broken("event of index %d has type %q", e.Index, e.Type)
		}
		index, ordinal = e.Index, int64(e.Ordinal)
	}
	return nil
}
