package metadata

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// pending reports whether a volume is an unfinished clone, which cannot be attached or served. In
// this file, "clone" includes snapshots.
func (v *volume) pending() bool { return v.GetSource().GetPending() || v.reverting() }

// finished returns ErrUnavailable for a pending clone, and while a quorum recovery keeps a volume
// closed.
func (v *volume) finished() error {
	if v.Source.GetPending() {
		return fmt.Errorf("%w: volume %q is still being created from volume %q: try again when that has finished", block.ErrUnavailable, v.Name, v.Source.VolumeName)
	}
	return cmp.Or(v.reverted(), v.recovered())
}

// sourceOf returns the source of a new volume and checks that it can be cloned. It returns nil for
// a volume that starts empty.
func (d *draft) sourceOf(c *metapb.CreateVolume) (*volume, error) {
	if c.Source == "" {
		if c.Snapshot {
			return nil, fmt.Errorf("%w: a snapshot needs a source volume", block.ErrInvalid)
		}
		return nil, nil
	}
	source, err := d.findFinished(c.Source)
	if err != nil {
		return nil, err
	}
	if round := source.Standby().GetApplying(); round.GetSnapshotId() != c.Id {
		err = cmp.Or(source.usable(), source.filled())
	}
	return source, cmp.Or(err, sameAsSource(source, c), d.checkClonable(source, d.rules))
}

// sameAsSource checks that a clone's size, policy and rack let it start on its source's disks.
func sameAsSource(source *volume, c *metapb.CreateVolume) error {
	switch size := cmp.Or(c.Size, source.WantedSize); {
	case c.Policy.GetEncrypted() != source.Policy.GetEncrypted():
		return fmt.Errorf("%w: a clone keeps the encryption of its source, volume %q: request encrypted %t", block.ErrInvalid, source.Name, source.Policy.GetEncrypted())
	case size < source.WantedSize:
		return fmt.Errorf("%w: %d bytes were requested, but source volume %q has %d: request at least that size", block.ErrInvalid, size, source.Name, source.WantedSize)
	case c.Snapshot && size != source.WantedSize:
		return fmt.Errorf("%w: a snapshot must have the size of its source, volume %q: %d bytes, not %d", block.ErrInvalid, source.Name, source.WantedSize, size)
	}
	differs := source.placementDifferences(c.Policy, c.Rack)
	if c.Converge && !c.Snapshot {
		differs = nil
		differs.add("block size", fmt.Sprint(source.Policy.BlockSize), fmt.Sprint(c.Policy.BlockSize))
	}
	if differs == nil {
		return nil
	}
	return fmt.Errorf("%w: a clone shares the disks of its source, volume %q, so it must have %s", block.ErrInvalid, source.Name, differs)
}

// placementDifferences lists why a clone with this policy and rack cannot stay on v's disks.
func (v *volume) placementDifferences(p *metapb.Policy, rack string) (differs differences) {
	differs.addPolicy(v.Wanted().CloneConflicts(p))
	differs.add("rack", cmp.Or(v.Rack, "any"), cmp.Or(rack, "any"))
	return differs
}

// checkClonable refuses a source with data only on failed disks.
func (v *View) checkClonable(source *volume, r rules) error {
	for _, m := range source.records {
		switch disk := v.diskOf(m); {
		case isOut(m), disk.GetReflink(), !source.hasDataOn(v.number(m.DiskId)): // a failed disk reports no reflinks
		case disk.GetState() != metapb.Disk_FAILED:
			if !r.logsSnapshots() {
				return fmt.Errorf("%w: volume %q has data on disk %s, which has no reflinks", block.ErrPrecondition, source.Name, disk.GetId())
			}
		case !r.clonesDespiteFailedDisks() || !v.onWorkingDisks(source): // otherwise the primary will mark it out
			return fmt.Errorf("%w: volume %q has data on disk %s, at %q, which has failed: repair the disk, or see `gabion status` for how to replace it",
				block.ErrPrecondition, source.Name, disk.GetId(), disk.GetPath())
		}
	}
	return nil
}

// onWorkingDisks reports whether each extent group of a volume has an in-sync replica on a disk
// that has not failed.
func (v *View) onWorkingDisks(vol *volume) bool {
	working := v.disksWhere(vol, func(m *metapb.Replica) bool { return !isOut(m) && v.diskOf(m).GetState() != metapb.Disk_FAILED })
	for _, r := range entries(vol.extentGroups) {
		if r.among(working) == 0 {
			return false
		}
	}
	return true
}

// MayClone returns ErrPrecondition, with a remedy, while a volume's disks prevent snapshots and clones.
func (v *View) MayClone(id block.VolumeID) error {
	return v.checkClonable(v.lookup(id), rules(v.Level()))
}

// createSnapshot creates a snapshot that the cluster itself has named. It refuses a name that is
// taken, because createVolume would return a user's snapshot, which must never expire.
func (d *draft) createSnapshot(source *volume, id, name string, flush *metapb.Flush, group *metapb.SnapshotGroup) error {
	if d.VolumeByName(name) != nil {
		return fmt.Errorf("%w: the name %q is taken", block.ErrExists, name)
	}
	policy := proto.CloneOf(source.Wanted())
	policy.ClearSchedules()
	c := &metapb.CreateVolume{Id: id, Name: name, Source: source.Id, Snapshot: true, Policy: policy, Rack: source.Rack, Flush: flush}
	_, err := d.createVolume(c, group)
	return err
}

// requestClone asks the source's primary to clone it into v, which is already stored. A source that
// never had a primary has no data, so its clone is ready at once, unless it waits for a group.
func (d *draft) requestClone(source, v *volume) {
	if source.unserved() && v.group() == nil {
		d.finishEmptyClone(source, v)
		return
	}
	next := source.changed()
	next.PendingClones = append(next.PendingClones, v.Id)
	d.store(next)
	d.emitVolume(CutRequested, next, next.grant.GetNode(), "snapshot or clone %q of volume %q was requested", v.Name, next.Name)
}

// finishEmptyClone completes a clone whose source has no data.
func (d *draft) finishEmptyClone(source, v *volume) {
	next := v.changed()
	next.Source.Pending, next.Source.TakenAt, next.Format = false, d.time, source.Format
	d.setComplete(next, true)
	d.store(next)
	d.emitReady(next)
}

func (d *draft) emitReady(v *volume) {
	d.emitVolume(VolumeReady, v, v.grant.GetNode(), "snapshot or clone %q of volume %q is ready", v.Name, v.Source.VolumeName)
}

// takeClone gives a pending clone the current extent groups and replicas of its source v.
func (d *draft) takeClone(v *volume, c *metapb.TakeClone) error {
	made, err := d.findClone(v, c.VolumeId)
	if err != nil {
		return err
	}
	if made == nil || !slices.Contains(v.PendingClones, made.Id) {
		return fmt.Errorf("%w: volume %s is no longer being created from volume %q", block.ErrPrecondition, c.VolumeId, v.Name)
	}
	if now := made.grant.GetGeneration(); c.Generation <= now {
		return fmt.Errorf("%w: volume %q was already cloned in generation %d: a new attempt needs a higher generation, not %d", block.ErrPrecondition, made.Name, now, c.Generation)
	}
	if (made.group() == nil) != (c.Attempt == 0) {
		return fmt.Errorf("%w: volume %q: exactly the members of a group snapshot need an attempt", block.ErrInvalid, made.Name)
	}
	next := made.changed()
	if g := next.group(); g != nil {
		g.Attempt, g.Finished = c.Attempt, false
	}
	if b := next.GetSource().GetBaseline(); b != nil {
		b.Generation = c.Generation
	}
	next.Version = max(next.Version, c.Generation+1)
	next.grant = &metapb.Grant{Generation: c.Generation, Node: v.grant.Node, Process: v.grant.Process}
	if next.Format = v.Format; !next.reverting() {
		next.Source.TakenAt, next.Source.Identical = d.time-min(max(c.Age, 0), d.time), c.Identical
	}
	next.extentGroups, next.records, next.move = v.extentGroups, nil, nil
	next.recountReplicas()
	// The source must have been complete at the request too: a scrub can finish between the
	// cloning and this command without changing the version.
	d.setComplete(next, made.Integrity.GetComplete() && v.Integrity.GetComplete())
	if v.placementDifferences(next.Wanted(), next.Rack) == nil { // it follows its source, to keep sharing blocks
		next.move = v.move
	}
	for _, m := range v.records {
		if v.hasDataOn(d.number(m.DiskId)) {
			next.records = append(next.records, cloneReplica(m, c.Generation))
		}
	}
	for _, m := range made.records { // data from an earlier attempt must be discarded
		if now := next.record(m.DiskId); now == nil || isOut(now) {
			next.setReplica(&metapb.Replica{DiskId: m.DiskId, State: metapb.Replica_OUT, AdmittedGeneration: c.Generation, MovedGeneration: c.Generation})
		}
	}
	d.store(next)
	return nil
}

// cloneReplica derives a clone's replica from the source's replica on the same disk. A replica that
// is marked out is not cloned, so it gets no incarnation: it was never in sync.
func cloneReplica(m *metapb.Replica, generation uint64) *metapb.Replica {
	next := &metapb.Replica{DiskId: m.DiskId, State: m.State, AdmittedGeneration: generation}
	if !isOut(m) {
		next.Incarnation = proto.CloneOf(m.Incarnation)
	}
	return next
}

// findClone returns the clone of v with the given id, or nil if it was deleted.
func (d *draft) findClone(v *volume, text string) (*volume, error) {
	id, err := parseVolume(text)
	if err != nil {
		return nil, err
	}
	if _, deleted := d.Tombstone(id); deleted {
		return nil, nil
	}
	made, ok := d.volumes.Get(id)
	if !ok || made.GetSource().GetVolumeId() != v.Id && made.clonedFrom() != v.Id {
		// The primary would take ErrNotFound to mean that its own volume is gone.
		return nil, fmt.Errorf("%w: volume %s is not a clone of volume %q", block.ErrPrecondition, id, v.Name)
	}
	return made, nil
}

// omissionLevel is the feature level from which a clone can finish without a disk that keeps failing.
const omissionLevel = 13

func (d *draft) finishClone(v *volume, c *metapb.FinishClone) error {
	made, err := d.findClone(v, c.VolumeId)
	if err != nil || made == nil || !slices.Contains(v.PendingClones, made.Id) {
		return err
	}
	if made.unserved() || made.group() != nil && made.group().Attempt == 0 {
		return fmt.Errorf("%w: cloning has not started for volume %q", block.ErrPrecondition, made.Name)
	}
	if c.FullDiskId != "" && !made.reverting() {
		return fmt.Errorf("%w: volume %q: only a revert can finish without a full disk", block.ErrInvalid, made.Name)
	}
	if err := d.checkClonedDisks(v, made); err != nil {
		return err
	}
	next := made.changed()
	if disk := cmp.Or(c.FullDiskId, c.FailedDiskId); disk != "" {
		if c.FullDiskId != "" {
			err = d.markOut(next, &metapb.MarkOut{DiskId: disk, Full: true})
		} else {
			err = d.leave(next, disk, 1, "the disk cannot create the image")
		}
		if err != nil {
			return err
		}
		g := next.grant.Generation // like a disk that was out for the clone, it was never in sync
		next.setReplica(&metapb.Replica{DiskId: disk, State: metapb.Replica_OUT, AdmittedGeneration: g, MovedGeneration: g})
	}
	if made.group() != nil {
		return d.finishMember(v, next)
	}
	if made.reverting() {
		return d.finishRevert(v, next)
	}
	next.Source.Pending = false
	v.PendingClones = without(v.PendingClones, made.Id)
	d.store(next)
	d.emitReady(next)
	return nil
}

// checkClonedDisks refuses a pending clone of v that is on a disk which v has left.
func (d *draft) checkClonedDisks(v, made *volume) error {
	for _, m := range made.records {
		disk := d.diskOf(m)
		// An operator may consider a disk empty once the source has left it.
		if m.State == metapb.Replica_IN && (disk.GetNode() == "" || placement.Leaves(disk) && !v.hasDataOn(d.number(m.DiskId))) {
			return fmt.Errorf("%w: volume %q was cloned on disk %s, which volume %q has since left: the primary must clone it again", block.ErrPrecondition, made.Name, m.DiskId, v.Name)
		}
	}
	return nil
}

// cancelClone removes a pending clone that is being deleted from its source's list.
func (d *draft) cancelClone(v *volume) {
	if !v.pending() {
		return
	}
	next := d.lookupText(v.clonedFrom()).changed() // a source cannot be deleted while a clone is pending
	next.PendingClones = without(next.PendingClones, v.Id)
	if next.Overwrite.GetSnapshotId() == v.Id {
		next.cancelOverwrite()
	}
	d.store(next)
	d.emitVolume(CutDropped, next, next.grant.GetNode(), "snapshot or clone %q of volume %q was cancelled", v.Name, next.Name)
}

func without(ids []string, id string) []string {
	return slices.DeleteFunc(slices.Clone(ids), func(other string) bool { return other == id })
}

// checkNoPendingClones returns an error that wraps sentinel if the volume has pending clones.
func (d *draft) checkNoPendingClones(v *volume, sentinel error) error {
	if len(v.PendingClones) == 0 {
		return nil
	}
	var names []string
	for made := range d.pendingClones(v) {
		if made.reverting() {
			return fmt.Errorf("%w: volume %q is being reverted to snapshot %q: try again when that has finished", sentinel, made.Name, v.Name)
		}
		names = append(names, made.Name)
	}
	are := "are"
	if len(names) == 1 {
		are = "is"
	}
	return fmt.Errorf("%w: %s %s still being created from volume %q: try again when that has finished", sentinel, volumeList(names), are, v.Name)
}

// pendingClones yields a volume's pending clones, oldest first.
func (v *View) pendingClones(vol *volume) iter.Seq[*volume] {
	return func(yield func(*volume) bool) {
		for _, text := range vol.PendingClones {
			id, _ := parseVolume(text)
			if made, ok := v.volumes.Get(id); ok && !yield(made) {
				return
			}
		}
	}
}

// Pending yields all unfinished snapshots and clones in id order, but no reverting volume.
func (v *View) Pending() iter.Seq[*metapb.Volume] {
	return matching(v.busy, func(vol *volume) bool { return vol.Source.GetPending() })
}

// Snapshots counts the snapshots. It scans every volume.
func (v *View) Snapshots() (n int) {
	for vol := range values(v.volumes) {
		if vol.Snapshot {
			n++
		}
	}
	return n
}

// differences lists how a volume differs from a request, for an error message.
type differences []string

func (d *differences) add(name, actual, requested string) {
	if actual != requested {
		*d = append(*d, fmt.Sprintf("%s %s instead of %s", name, actual, requested))
	}
}

func (d *differences) addPolicy(list []metapb.PolicyDifference) {
	for _, p := range list {
		d.add(p.Name, cmp.Or(p.Actual, "any"), cmp.Or(p.Requested, "any"))
	}
}

func (d differences) String() string { return strings.Join(d, ", ") }
