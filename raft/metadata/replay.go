package metadata

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// This file has every rule that depends on a level. A clean stop takes no
// snapshot, so a server may replay entries of any release. Servers replay different ranges of the
// log, and agree only if each entry keeps the effect that it had in its release. That includes its
// refusal, because a command can pass its dry run and then lose a race.
//
// 0.1.0 has level 8, and each later release adds one. A cluster had level 1 until its first node
// registered.

// rules are those of one feature level: the command's in draft.rules, and the state's in View.level.
type rules uint32

// firstLevel is the level of the empty state.
const firstLevel = 1

// knowsConsumers: a node has an attachment limit, and several nodes may read a volume.
func (r rules) knowsConsumers() bool { return r >= 2 }

// registersDirectories: a registration names its data directory. An older one keeps the stored id.
func (r rules) registersDirectories() bool { return r >= 4 }

// marksReplicasOut: an extent group can be allocated on a disk that is out, and a takeover reports
// the replicas that it marks out.
func (r rules) marksReplicasOut() bool { return r >= 5 }

// deletesWhileDetaching: a revoking attachment does not prevent a deletion.
func (r rules) deletesWhileDetaching() bool { return r >= 6 }

// ignoresEmptyReplicas: a replica record without data does not prevent the removal of its node.
func (r rules) ignoresEmptyReplicas() bool { return r >= 7 }

// plansMoves: an extent group may differ from the policy in its number of replicas, a grant forgets
// empty replica records, a clone records its family, and a disk reports that it has room again.
func (r rules) plansMoves() bool { return r >= 9 }

// clonesDespiteFailedDisks: a failed disk prevents a clone only if it has the last in-sync replica.
func (r rules) clonesDespiteFailedDisks() bool { return r >= 9 }

// keepsChecksums: volumes record whether their checksums are complete, and their damage.
func (r rules) keepsChecksums() bool { return r >= 9 }

// archivesEvents: an event that leaves the ring is archived.
func (r rules) archivesEvents() bool { return r >= 9 }

// writesLayoutRecords: primaries describe a volume on its disks, for a quorum recovery.
func (r rules) writesLayoutRecords() bool { return r >= 9 }

// marksRoutineEvents: events say whether the history omits them.
func (r rules) marksRoutineEvents() bool { return r >= 10 }

// logsSnapshots: a clone needs no reflinks, and a manual scrub of a snapshot replaces a scheduled
// one, which skips the shared blocks.
func (r rules) logsSnapshots() bool { return r >= 11 }

// replacesHardware: a volume can grow while one disk awaits its replacement, and Kubernetes may
// vouch for a removed server again.
func (r rules) replacesHardware() bool { return r >= 11 }

// restoresInPlace: a load that a quorum recovery finds on the disks may be an overwrite.
func (r rules) restoresInPlace() bool { return r >= 11 }

// recordsClaims: a volume remembers when it was given its claim, and a claim that it has lost.
func (r rules) recordsClaims() bool { return r >= 12 }

// recordsPositions: a creation and a restore record their position in the log.
func (r rules) recordsPositions() bool { return r >= 12 }

// scrubsAfterRestore: a restore in place of a damaged volume starts a scrub.
func (r rules) scrubsAfterRestore() bool { return r >= 12 }

// reclaimsSnapshots: the cluster's own snapshots yield to a deletion, a purge or a restore, and
// leave their group in the record of their backup. So an expired snapshot may stay for a resync.
func (r rules) reclaimsSnapshots() bool { return r >= 12 }

// archivesDoubtAsLoss: the archive keeps BlocksUnverified with the losses.
func (r rules) archivesDoubtAsLoss() bool { return r >= 13 }

// inheritsDiskTypes: a disk that takes the place of another gets its assigned type.
func (r rules) inheritsDiskTypes() bool { return r >= 13 }

// checkCreate checks that a new volume fits. Before level 13, each replica also needed a node with a
// disk that was not full.
func (d *draft) checkCreate(provisioned placement.Provisioned, p *metapb.Policy, rack string, size int64) error {
	c := d.placementView()
	if err := c.CheckCreate(provisioned, p, rack, size); err != nil || d.rules >= 13 {
		return err
	}
	for i, disk := range c.Disks {
		if disk.State == metapb.Disk_FULL {
			c.Disks[i] = proto.CloneOf(disk)
			c.Disks[i].Drained = true
		}
	}
	if c.CheckCreate(provisioned, p, rack, 0) != nil {
		return fmt.Errorf("%w: too few nodes have a disk that is not full: try again, or add disks or delete data", block.ErrNoSpace)
	}
	return nil
}

// raise raises the state's level to the command's, and migrates an older state. Only
// a command that changes the state may call it, because a voter of 0.5.0 does not raise its level
// for any other.
func (d *draft) raise(from rules) {
	d.level = max(d.level, d.rules)
	if !from.keepsChecksums() && d.level.keepsChecksums() {
		d.enableChecksums()
	}
	if !from.archivesDoubtAsLoss() && d.level.archivesDoubtAsLoss() {
		d.archive = d.archive.refiled(d.level)
	}
}

// enableChecksums gives checksums to the volumes of 0.1.0. A new version and an event make each
// primary read its map again.
func (d *draft) enableChecksums() {
	for v := range values(d.volumes) {
		if !v.Policy.WantsChecksums() || v.Integrity.GetComplete() {
			continue
		}
		next := v.annotated()
		next.ownIntegrity().EnabledAt = d.time
		if !v.unserved() && !v.pending() {
			next.Version++
			d.emitVolume(ChecksumsEnabled, v, v.grant.Node, "%s %q keeps checksums now; a scrub adds them to its existing data", kindOf(v.Volume), v.Name)
		}
		d.store(next)
	}
}
