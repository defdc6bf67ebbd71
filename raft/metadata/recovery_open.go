package metadata

import (
	"cmp"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
