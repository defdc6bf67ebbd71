package metadata

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// setPolicy changes a volume's wanted policy. Its snapshots follow in the parameters that govern
// placement, so that they stay on the same disks and keep sharing blocks.
func (d *draft) setPolicy(c *metapb.SetPolicy) (*metapb.Volume, error) {
	v, err := d.findFinished(c.VolumeId)
	if err != nil {
		return nil, err
	}
	if c.AnyDiskType && c.Changes.GetDiskType() != "" {
		return nil, fmt.Errorf("%w: the request both sets and clears the disk type of volume %q", block.ErrInvalid, v.Name)
	}
	wanted := withChanges(v.Wanted(), c.Changes, c.AnyDiskType)
	if err := d.checkPolicy(v, wanted); err != nil {
		return nil, fmt.Errorf("volume %q: %w", v.Name, err)
	}
	d.want(v, wanted)
	d.resumeRetention(v.id, c.Changes)
	shared := &metapb.Policy{Replicas: c.Changes.GetReplicas(), Spread: c.Changes.GetSpread(), DiskType: c.Changes.GetDiskType()}
	if shared.Replicas == 1 { // their clones inherit the single replica, and need its durability too
		shared.Durability = wanted.Durability
	}
	for _, s := range d.snapshotsOf(v) {
		d.want(s, withChanges(s.Wanted(), shared, c.AnyDiskType))
	}
	return d.Volume(v.id), nil
}

func withChanges(p, changes *metapb.Policy, anyDiskType bool) *metapb.Policy {
	p = proto.CloneOf(p)
	proto.Merge(p, changes)
	if anyDiskType {
		p.DiskType = ""
	}
	p.DropRemovedLimits()
	return p
}

// checkPolicy refuses a policy that a volume cannot change to. A change that needs no more space
// passes even in a cluster that is short of nodes or capacity, because it may be the remedy.
func (d *draft) checkPolicy(v *volume, wanted *metapb.Policy) error {
	if err := wanted.Validate(); err != nil {
		return err
	}
	if v.Snapshot && wanted.SetsSchedules() {
		return fmt.Errorf("%w: a snapshot never changes, so it cannot have a schedule: set one on its source", block.ErrInvalid)
	}
	old := v.Wanted()
	for _, p := range old.Differences(wanted) {
		if !p.Online {
			return fmt.Errorf("%w: its %s cannot change: create a new volume and copy the data", block.ErrInvalid, p.Name)
		}
	}
	if !wanted.NeedsMoreThan(old) {
		return nil
	}
	others, size := draft{View: d.View}, v.WantedSize
	others.addProvisioned(v.Volume, -size)
	if v.Snapshot {
		size = 0
	}
	return d.checkCreate(others.ProvisionedSizes(), wanted, pinnedTo(wanted, v.Rack), size)
}

// want stores a volume's wanted policy, and puts in effect what needs no work of its primary.
func (d *draft) want(v *volume, wanted *metapb.Policy) {
	var changes differences
	for _, p := range v.Wanted().Differences(wanted) {
		changes.add(p.Name, cmp.Or(p.Requested, "any"), cmp.Or(p.Actual, "any"))
	}
	if changes == nil {
		return
	}
	next := v.changed()
	next.WantedPolicy = wanted
	durability := wanted.Durability
	// Without data there is nothing to sync, and the primary must read this version before it can
	// allocate any.
	if durability == metapb.Policy_WRITE_THROUGH && v.extentGroups.Len() > 0 && !v.Snapshot {
		durability = v.Policy.Durability
	}
	next.setEffective(next.fewestReplicas(), durability)
	next.move = d.applicable(next, v.move)
	d.addProvisioned(v.Volume, -v.WantedSize)
	d.addProvisioned(next.Volume, v.WantedSize)
	d.emitVolume(PolicyChanged, v, v.grant.GetNode(), "the policy of %s %q was set to %s", kindOf(v.Volume), v.Name, changes)
	if wanted.WantsChecksums() != v.Policy.WantsChecksums() {
		d.switchChecksums(next)
	}
	d.store(next)
	if v.ordered() != nil && next.move == nil {
		d.emitMove(MoveCancelled, v, "was cancelled")
	}
}

// setEffective sets the two parameters in which the effective policy can lag behind the wanted one.
func (v *volume) setEffective(replicas int, durability metapb.Policy_Durability) {
	wanted := v.Wanted()
	v.Policy, v.WantedPolicy = wanted, nil
	if int(wanted.Replicas) != replicas || wanted.Durability != durability {
		v.Policy, v.WantedPolicy = proto.CloneOf(wanted), wanted
		v.Policy.Replicas, v.Policy.Durability = uint32(replicas), durability
	}
}

// fewestReplicas is the replica count of the extent group that has fewest; without groups, the
// wanted count.
func (v *volume) fewestReplicas() int {
	if v.extentGroups.Len() == 0 {
		return int(v.Wanted().Replicas)
	}
	fewest := placement.MaxReplicas
	for r := range values(v.extentGroups) {
		fewest = min(fewest, r.count())
	}
	return fewest
}

// recountReplicas updates the effective policy after extent groups gained or lost replicas.
func (v *volume) recountReplicas() { v.setEffective(v.fewestReplicas(), v.Policy.Durability) }

func (v *volume) awaitsWriteThrough() bool { return v.Policy.Durability != v.Wanted().Durability }

// confirmWriteThrough puts write-through in effect. From then on a takeover trusts that no in-sync
// replica has unsynced writes, so the primary must have reached all of them.
func (d *draft) confirmWriteThrough(v *volume) error {
	if v.Wanted().Durability != metapb.Policy_WRITE_THROUGH {
		return fmt.Errorf("%w: write-through was not requested for volume %q", block.ErrPrecondition, v.Name)
	}
	if !v.awaitsWriteThrough() {
		return nil
	}
	for _, m := range v.records {
		if !isOut(m) && !admittedNow(v, m) && v.hasDataOn(d.number(m.DiskId)) {
			return fmt.Errorf("%w: disk %s of volume %q is not admitted in generation %d, so it may have unsynced writes",
				block.ErrPrecondition, m.DiskId, v.Name, v.grant.Generation)
		}
	}
	v.setEffective(int(v.Policy.Replicas), metapb.Policy_WRITE_THROUGH)
	d.emitVolume(WriteThroughConfirmed, v, v.grant.Node, "volume %q is write-through now", v.Name)
	return nil
}

// dropReplica removes a disk from extent groups that have more replicas than the volume wants.
func (d *draft) dropReplica(v *volume, c *metapb.DropReplica) error {
	if len(c.ExtentGroups) > MaxPlannedExtentGroups {
		return fmt.Errorf("%w: %d extent groups of volume %q in one command; at most %d are allowed", block.ErrTooLarge, len(c.ExtentGroups), v.Name, MaxPlannedExtentGroups)
	}
	m := v.record(c.DiskId)
	if m == nil {
		return noReplica(v, c.DiskId)
	}
	before, disk := v.extentGroups, d.number(c.DiskId)
	// The primary may not have noticed a failure yet.
	admitted := d.disksWhere(v, func(m *metapb.Replica) bool { return admittedNow(v, m) && inService(d.diskOf(m)) })
	for _, index := range c.ExtentGroups {
		r, _ := v.extentGroups.Get(block.GroupIndex(index))
		if !r.has(disk) {
			continue
		}
		rest, needed := r.without(disk), int(v.Wanted().Replicas)
		if !isOut(m) { // out-of-sync replicas must go first
			needed = max(needed, rest.count())
		}
		if have := rest.among(admitted); have < needed {
			return fmt.Errorf("%w: disk %s cannot be dropped from volume %q: extent group %d would have %d of the %d in-sync replicas it needs",
				block.ErrPrecondition, c.DiskId, v.Name, index, have, needed)
		}
		v.extentGroups = v.extentGroups.Set(block.GroupIndex(index), rest)
	}
	if v.extentGroups != before {
		v.recordLeftover(m)
		v.recountReplicas()
		d.pruneMove(v, c.ExtentGroups...)
	}
	return nil
}
