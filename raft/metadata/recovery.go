package metadata

import (
	"cmp"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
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
