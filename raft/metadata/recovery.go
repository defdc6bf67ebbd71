package metadata

import (
	"cmp"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The types of events about a quorum recovery; see RECOVERY.md.
const (
	MetadataRecovered = "MetadataRecovered"
	VolumeAdopted     = "VolumeAdopted"
	VolumeRenamed     = "VolumeRenamed"
	VolumeRecovered   = "VolumeRecovered"
)

// closed reports whether a quorum recovery has yet to learn the volume's state from the disks. Until
// then its size, replicas and extent groups may be out of date, and nothing may act on them.
func (v *volume) closed() bool { return v.Recovery != nil }

// recovered returns ErrUnavailable for a closed volume.
func (v *volume) recovered() error {
	if v.closed() {
		return fmt.Errorf("%w: %s %q is closed until the quorum recovery has checked its disks: see `gabion recovery status`",
			block.ErrUnavailable, kindOf(v.Volume), v.Name)
	}
	return nil
}

// Closed returns up to limit volumes that a quorum recovery keeps closed, in order of name, after a
// name; limit 0 means all. Unless the cluster was never recovered, it may scan every volume.
func (v *View) Closed(after string, limit int) []*metapb.Volume {
	if v.epoch == 0 {
		return nil
	}
	return v.Select(Position{Name: after}, limit, func(vol *metapb.Volume) bool { return vol.Recovery != nil && vol.Name != after })
}

// mayRemoveInRecovery keeps a working disk while the stale state may not know what it holds.
func (v *View) mayRemoveInRecovery(disk *metapb.Disk) error {
	if closed := v.Closed("", 1); len(closed) > 0 && inService(disk) {
		return fmt.Errorf("%w: disk %s may hold data of volume %q, which the quorum recovery keeps closed: first open or delete the volumes in `gabion recovery status`",
			block.ErrInUse, disk.Id, closed[0].Name)
	}
	return nil
}

func (d *draft) applyRecovery(c *metapb.RecoveryCommand) error {
	id, err := parseVolume(c.VolumeId)
	if err != nil {
		return err
	}
	if d.epoch == 0 {
		return fmt.Errorf("%w: this cluster has had no quorum recovery", block.ErrPrecondition)
	}
	switch step := c.Step.(type) {
	case *metapb.RecoveryCommand_Adopt_:
		err = d.adopt(id, step.Adopt)
	case *metapb.RecoveryCommand_Open_:
		err = d.open(id, step.Open)
	default:
		err = fmt.Errorf("%w: the recovery command for volume %s names no step", block.ErrInvalid, id)
	}
	// The content comes from disks, and a state that breaks an invariant could not be loaded again.
	if v, ok := d.volumes.Get(id); ok && err == nil {
		if problem := checkWholeVolume(&d.View, v); problem != nil {
			return fmt.Errorf("%w: the disks describe volume %s inconsistently: %v", block.ErrCorrupt, id, problem)
		}
	}
	return err
}

// adopt creates a closed volume from the description on its disks. It skips the capacity check,
// because the data already exists.
func (d *draft) adopt(id block.VolumeID, c *metapb.RecoveryCommand_Adopt) error {
	if _, deleted := d.Tombstone(id); deleted || d.Volume(id) != nil {
		return nil
	}
	described, err := parseDescription(id, c.GetDescription())
	if err != nil {
		return err
	}
	v := &volume{id: id, Volume: described, extentGroups: newExtentGroups()}
	v.grant = &metapb.Grant{Generation: d.floor()}
	v.Size, v.WantedSize, v.Version, v.CacheEpoch = c.Size, c.Size, d.floor()+1, d.floor()
	v.Format, v.Recovery = metapb.Volume_NONE, &metapb.VolumeRecovery{}
	if v.Source != nil {
		v.Source.TakenAt = v.CreatedAt
	}
	if !d.level.recordsClaims() {
		v.ClaimState = nil
	}
	v.suspendLoad()
	v.suspendRetention()
	if err := d.claimName(v); err != nil {
		return err
	}
	d.store(v)
	d.account(v)
	d.emitVolume(VolumeAdopted, v, "", "%s %q was found on the disks and added to the metadata", kindOf(v.Volume), v.Name)
	return nil
}

func parseDescription(id block.VolumeID, description []byte) (*metapb.Volume, error) {
	v, err := metapb.ParseDescription(id, string(description))
	if err != nil {
		return nil, err
	}
	if name := unknownIn(v.ProtoReflect()); name != "" { // a snapshot with it could not be loaded
		return nil, fmt.Errorf("%w: the description of volume %s has an unknown value in %s", block.ErrCorrupt, id, name)
	}
	return v, cmp.Or(ValidateName(v.Name), v.Policy.Validate(), checkClaim(v.Claim), checkClaim(v.ClaimState.GetFormer()))
}

// claimName gives an adopted volume its name. If another volume has it, the older of the two must
// have been deleted, and is renamed. A volume that is in use keeps its name.
func (d *draft) claimName(v *volume) error {
	if id, taken := d.names.Get(v.Name); taken {
		name, loser := v.Name, v
		if holder, _ := d.volumes.Get(id); holder.CreatedAt < v.CreatedAt && len(holder.attachments) == 0 {
			loser = holder.changed()
		}
		if loser.Name = displacedName(loser.Volume); d.VolumeByName(loser.Name) != nil {
			return fmt.Errorf("%w: volume %s cannot be adopted, because the names %q and %q are taken: delete one of those volumes",
				block.ErrExists, v.id, name, loser.Name)
		}
		d.names = d.names.Set(loser.Name, loser.id)
		d.store(loser)
		d.emitVolume(VolumeRenamed, loser, "", "%s %q is called %q now, because another volume has had its name too", kindOf(loser.Volume), name, loser.Name)
	}
	d.names = d.names.Set(v.Name, v.id)
	return nil
}

// displacedName is the name of a volume that lost its own to another.
func displacedName(v *metapb.Volume) string { return withSuffix(v.Name, "."+v.Id[:8]) }

func checkRecovery(v *View, vol *volume) error {
	if vol.closed() && (v.epoch == 0 || !vol.unserved() || vol.pending() || len(vol.attachments)+len(vol.PendingClones) > 0 ||
		vol.move != nil || vol.Loading() && !vol.Load.Suspended || vol.Integrity.GetRunning() != nil) {
		return broken("volume %q is closed in epoch %d, but in use", vol.Name, v.epoch)
	}
	return nil
}

// open gives a closed volume the state that its disks have shown, and makes it usable.
func (d *draft) open(id block.VolumeID, c *metapb.RecoveryCommand_Open) error {
	v, err := d.find(id.String())
	if err != nil || !v.closed() {
		return err
	}
	if c.GetVersion() != v.Version {
		return fmt.Errorf("%w: volume %q is at version %d, not %d: see `gabion recovery status`, then retry", block.ErrStale, v.Name, v.Version, c.GetVersion())
	}
	next := v.changed()
	next.grant = &metapb.Grant{Generation: max(v.grant.Generation, c.Sealed) + 1}
	next.Recovery, next.Version = nil, max(next.Version, next.grant.Generation+1)
	next.Size = max(v.Size, c.Size)
	next.WantedSize = next.Size
	if err := cmp.Or(next.redescribe(c.Description, d.rules), d.redescribeClaim(next, c.Description), d.placeReplicas(next, c)); err != nil {
		return err
	}
	next.setEffective(next.fewestReplicas(), next.Wanted().Durability) // the takeover syncs every replica
	if next.extentGroups.Len() > 0 {
		next.Format = metapb.Volume_DONE
	}
	if c.Accepted && next.Source != nil {
		next.Source.Identical = false
	}
	d.addProvisioned(v.Volume, -v.WantedSize)
	d.addProvisioned(next.Volume, next.WantedSize)
	d.store(next)
	if c.Accepted {
		d.emitVolume(LossDeclared, next, next.grant.Node, "an operator opened %s %q although its disks do not prove its content; disks given up: %d",
			kindOf(v.Volume), v.Name, len(c.LostDisks))
	}
	d.emitVolume(VolumeRecovered, next, next.grant.Node, "%s %q is open again in generation %d", kindOf(v.Volume), v.Name, next.grant.Generation)
	if v.Recovery.Unfinished && next.Revert != nil && next.extentGroups.Len() == 0 {
		_, err = d.revertVolume(&metapb.RevertVolume{VolumeId: next.Id, SnapshotId: next.Revert.SnapshotId, Version: next.Version})
	}
	return err
}

// redescribe applies the changes that a newer description shows to a volume that is not stored yet.
func (v *volume) redescribe(description []byte, r rules) error {
	if len(description) == 0 {
		return nil
	}
	newer, err := parseDescription(v.id, description)
	if err != nil {
		return err
	}
	v.Policy, v.WantedPolicy = newer.Policy, nil
	switch {
	case v.overwriting() && !newer.Loading():
		v.endOverwrite("")
	case v.Loading() && newer.Load.GetFinished():
		v.Load = newer.Load
	case !v.Loading() && newer.Loading() && r.restoresInPlace(): // an overwrite has begun since
		v.Load = newer.Load
		v.suspendLoad()
	}
	if newer.Revert.GetGeneration() > v.Revert.GetGeneration() {
		v.Revert = newer.Revert
	}
	if v.Integrity != nil { // checksums may have been off meanwhile
		v.Integrity.Complete = false
		if !v.Policy.WantsChecksums() {
			v.Integrity.Damage = nil
		}
	}
	v.suspendRetention()
	return nil
}

// placeReplicas replaces the replica records and extent groups of a volume that is not stored yet,
// and grants it to the node of its first in-sync replica.
func (d *draft) placeReplicas(v *volume, c *metapb.RecoveryCommand_Open) error {
	v.records, v.extentGroups = nil, newExtentGroups()
	for _, r := range c.Replicas {
		disk, err := d.knownDisk(r.GetDiskId())
		if err != nil {
			return err
		}
		v.setReplica(recoveredReplica(r, v.grant.Generation))
		if n := d.Node(disk.Node); r.In && v.unserved() && n != nil {
			v.grant.Node, v.grant.Process = n.Name, n.Process
		}
	}
	if len(v.records) > 0 && v.unserved() {
		return fmt.Errorf("%w: no server has an in-sync replica of volume %q now", block.ErrUnavailable, v.Name)
	}
	for _, p := range c.Placements {
		r, err := d.numbers(v, &metapb.ExtentGroup{Disks: p.GetDisks()})
		if err != nil {
			return err
		}
		for _, index := range p.ExtentGroups {
			v.extentGroups = v.extentGroups.Set(block.GroupIndex(index), r)
		}
	}
	return nil
}

// recoveredReplica has no incarnation, so the primary assumes that its host has rebooted.
func recoveredReplica(r *metapb.RecoveryCommand_Replica, generation uint64) *metapb.Replica {
	m := &metapb.Replica{DiskId: r.DiskId, State: metapb.Replica_OUT, AdmittedGeneration: r.Admitted, Chosen: r.Chosen}
	if r.In {
		m.State = metapb.Replica_IN
	}
	if r.Distrusted { // its content is older than this, so it counts as rolled back
		m.AdmittedGeneration = generation
	}
	if r.Leftover {
		m.MovedGeneration = generation
	}
	return m
}

// knownDisk returns a disk, and first records it as an orphan if only layout records name it.
func (d *draft) knownDisk(text string) (*metapb.Disk, error) {
	id, err := parseDisk(text)
	if err == nil && d.Disk(id) == nil {
		d.setDisk(id, &metapb.Disk{
			Id: id.String(), State: metapb.Disk_FAILED,
			Problem: fmt.Sprintf("no server has reported it in%s%d", detail.AwaitedInEpoch, d.epoch),
		})
	}
	return d.Disk(id), err
}
