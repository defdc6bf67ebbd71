package metadatatest

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// volume is what one state has of a volume. If the state lacks it, only view is set.
type volume struct {
	*metapb.Volume
	view         *metadata.View
	grant        *metapb.Grant
	move         *metapb.Move
	replicas     []*metapb.Replica
	attachments  []*metapb.Attachment
	extentGroups map[uint32][]string // the disks of each
}

func volumeID(text string) block.VolumeID {
	id, _ := block.ParseUUID(text) // no volume has the zero id
	return block.VolumeID{UUID: id}
}

func read(view *metadata.View, text string) *volume {
	id := volumeID(text)
	v := &volume{
		Volume: view.Volume(id), view: view, grant: view.Grant(id), move: view.Move(id),
		replicas: view.ReplicaRecords(id), attachments: view.Attachments(id), extentGroups: make(map[uint32][]string, view.ExtentGroupCount(id)),
	}
	for group := range view.ExtentGroups(id) {
		v.extentGroups[group.Index] = group.Disks
	}
	return v
}

func (v *volume) generation() uint64 { return v.grant.GetGeneration() }
func (v *volume) pending() bool      { return v.Source.GetPending() || v.Revert.GetPending() }
func (v *volume) overwriting() bool  { return v.Overwrite.GetRunning() }

// awaitsPurge reports whether the volume is deleted, or is a snapshot that goes with a deleted one.
func (v *volume) awaitsPurge() bool {
	owner := v.Volume
	if v.Snapshot {
		owner = v.view.Volume(volumeID(v.Source.VolumeId))
	}
	return owner.GetDeletion().GetPurgeAt() != 0 && v.view.Reclaimable(volumeID(v.Id))
}

func (v *volume) attachment(id string) *metapb.Attachment {
	if i := slices.IndexFunc(v.attachments, func(a *metapb.Attachment) bool { return a.Id == id }); i >= 0 {
		return v.attachments[i]
	}
	return nil
}

func (v *volume) replica(disk string) *metapb.Replica {
	if i := slices.IndexFunc(v.replicas, func(m *metapb.Replica) bool { return m.DiskId == disk }); i >= 0 {
		return v.replicas[i]
	}
	return nil
}

func (v *volume) inSync(disk string) bool  { return v.replica(disk).GetState() == metapb.Replica_IN }
func (v *volume) trusted(disk string) bool { return v.inSync(disk) && !v.replica(disk).RolledBack }

// admitted reports whether a disk is in sync, and admitted in the current generation.
func (v *volume) admitted(disk string) bool {
	return v.inSync(disk) && v.replica(disk).AdmittedGeneration == v.generation()
}

func (v *volume) hasDataOn(disk string) bool {
	for _, disks := range v.extentGroups {
		if slices.Contains(disks, disk) {
			return true
		}
	}
	return false
}

// aloneOnNode reports whether one of an extent group's disks has a node, and the node has no other
// replica.
func (v *volume) aloneOnNode(disks []string, disk string) bool {
	nodeOf := func(text string) string {
		id, _ := block.ParseUUID(text)
		return v.view.Disk(block.DiskID{UUID: id}).GetNode()
	}
	node := nodeOf(disk)
	return node != "" && count(disks, func(other string) bool { return nodeOf(other) == node }) == 1
}

// same reports whether two states of a volume are equal in all that needs a new version.
func (v *volume) same(o *volume) bool {
	return (v.Volume == o.Volume || proto.Equal(versioned(v.Volume), versioned(o.Volume))) &&
		proto.Equal(v.grant, o.grant) && proto.Equal(v.move, o.move) && len(v.extentGroups) == len(o.extentGroups) &&
		slices.EqualFunc(v.replicas, o.replicas, func(a, b *metapb.Replica) bool { return proto.Equal(unstamped(a), unstamped(b)) }) &&
		slices.EqualFunc(v.attachments, o.attachments, func(a, b *metapb.Attachment) bool { return proto.Equal(a, b) })
}

func versioned(v *metapb.Volume) *metapb.Volume {
	v = proto.CloneOf(v)
	v.Integrity, v.Load, v.Schedules, v.ClaimState, v.Baselines = nil, nil, nil, nil, nil
	return v
}

func unstamped(m *metapb.Replica) *metapb.Replica {
	m = proto.CloneOf(m)
	m.Stamp, m.RolledBack = 0, false
	return m
}
