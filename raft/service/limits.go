package service

import (
	"cmp"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// These limits keep every message that is not paged within what its receiver accepts. DESIGN.md
// says which message each one bounds, and docs/reference/limits.md states them for users.
const (
	maxNodes              = 1024
	maxDisks              = 16384   // ever registered: the state never forgets a disk
	maxVolumeExtentGroups = 1 << 17 // twice as many as the largest volume has with the default extent size
	maxAttachments        = 5000    // of a volume
	maxPendingClones      = 1024    // of a source
	// maxPendingMembers is for all group snapshots together. Each may hold one of the maxStreams
	// calls of its primary's connection.
	maxPendingMembers = 512

	maxPageBytes = 1 << 20 // a page of volumes ends with the volume that reaches it
)

// checkLimits refuses a command that would change the state, with result r, to beyond a limit. The
// leader checks and the state machine does not, so that servers of different releases apply a command
// alike. Concurrent calls can therefore pass a count by as many as are in flight.
func checkLimits(v *metadata.View, c *metapb.Command, r metadata.Result) error {
	if g := groupIn(c); g != nil {
		return checkGroup(v, g)
	}
	switch k := c.GetKind().(type) {
	case *metapb.Command_PutNode:
		if name := k.PutNode.GetNode().GetName(); v.Node(name) == nil && len(v.Nodes()) >= maxNodes {
			return fmt.Errorf("%w: node %q cannot join: a cluster has at most %d nodes; `gabion node remove NAME` frees a place", block.ErrTooLarge, name, maxNodes)
		}
		return checkDiskCount(v, k.PutNode.GetDisks())
	case *metapb.Command_PutDisks:
		return checkDiskCount(v, k.PutDisks.GetDisks())
	case *metapb.Command_AttachVolume:
		return checkAttachmentCount(v, k.AttachVolume.GetAttachment())
	case *metapb.Command_CreateVolume:
		return checkVolume(v, r, checkCreation)
	case *metapb.Command_ResizeVolume:
		return checkVolume(v, r, checkGrowth)
	case *metapb.Command_SetPolicy:
		return checkVolume(v, r, checkPolicyChange)
	}
	return nil
}

func checkDiskCount(v *metadata.View, disks []*metapb.Disk) error {
	added := 0
	for _, d := range disks {
		if query.Disk(v, d.GetId()) == nil {
			added++
		}
	}
	if added > 0 && len(v.Disks())+added > maxDisks {
		return fmt.Errorf("%w: %s cannot be added: a cluster registers at most %d disks, removed ones included", block.ErrTooLarge, text.Count(added, "disk"), maxDisks)
	}
	return nil
}

func checkAttachmentCount(v *metadata.View, a *metapb.Attachment) error {
	vol, id, err := query.VolumeByID(v, a.GetVolumeId())
	if err == nil && len(v.Attachments(id)) >= maxAttachments && v.Attachment(id, a.GetNode()) == nil {
		return fmt.Errorf("%w: volume %q can be attached to at most %d nodes: detach it from one, or attach a clone", block.ErrNoSpace, vol.GetName(), maxAttachments)
	}
	return err
}

// checkVolume runs check on the volume as a command would leave it.
func checkVolume(v *metadata.View, r metadata.Result, check func(*metadata.View, *metapb.Volume) error) error {
	vol, err := value[*metapb.Volume](r, nil)
	if err != nil {
		return err
	}
	if err := check(v, vol); err != nil {
		return fmt.Errorf("volume %q: %w", vol.GetName(), err)
	}
	return nil
}

func checkCreation(v *metadata.View, vol *metapb.Volume) error {
	if vol.GetSource() == nil {
		return checkSize(v, vol)
	}
	source, id, err := query.VolumeByID(v, vol.GetSource().GetVolumeId())
	if err != nil {
		return err
	}
	// An existing volume can be cloned on its own disks whatever its size.
	if vol.GetSize() > source.GetWantedSize() || vol.Wanted().NeedsMoreThan(source.Wanted()) {
		err = checkSize(v, vol)
	}
	return cmp.Or(err, checkSource(v, id, vol.GetSize()))
}

// checkSource refuses another clone of a volume that has too many pending, or whose disks cannot
// hold one of that size.
func checkSource(v *metadata.View, id block.VolumeID, size int64) error {
	if source := v.Volume(id); len(source.GetPendingClones()) >= maxPendingClones {
		return fmt.Errorf("%w: volume %q can have at most %d unfinished snapshots and clones: wait for them, or delete some",
			block.ErrNoSpace, source.GetName(), maxPendingClones)
	}
	return query.CheckSourceDisks(v, id, size)
}

func checkGroup(v *metadata.View, g *metapb.CreateGroup) error {
	pending := len(g.GetMembers())
	for vol := range v.Pending() {
		if vol.GetSource().GetGroup() != nil {
			pending++
		}
	}
	if pending > maxPendingMembers {
		return fmt.Errorf("%w: unfinished group snapshots can have at most %d members in all: wait for the others, or delete some",
			block.ErrNoSpace, maxPendingMembers)
	}
	for _, m := range g.GetMembers() {
		id := query.ID(m.GetSourceId())
		if err := checkSource(v, id, v.Volume(id).GetWantedSize()); err != nil {
			return fmt.Errorf("group snapshot %q: %w", g.GetName(), err)
		}
	}
	return nil
}

func checkGrowth(v *metadata.View, vol *metapb.Volume) error {
	return cmp.Or(checkSize(v, vol), query.CheckLastExtentGroup(v, query.ID(vol.GetId()), vol.GetWantedSize()))
}

func checkPolicyChange(v *metadata.View, vol *metapb.Volume) error {
	if vol.Wanted().NeedsMoreThan(v.VolumeByName(vol.GetName()).Wanted()) {
		return query.CheckFileSize(v, vol)
	}
	return nil
}

// checkSize refuses a volume that could not be filled to its wanted size.
func checkSize(v *metadata.View, vol *metapb.Volume) error {
	if limit := maxMappedSize(v); vol.GetWantedSize() > limit {
		return fmt.Errorf("%w: %s requested, but with this cluster's --extent-size of %s the largest volume is %s",
			block.ErrTooLarge, block.FormatSize(vol.GetWantedSize()), block.FormatSize(v.Cluster().GetExtentSize()), block.FormatSize(limit))
	}
	return query.CheckFileSize(v, vol)
}

// maxMappedSize is the size of a volume with maxVolumeExtentGroups, in bytes.
func maxMappedSize(v *metadata.View) int64 { return maxVolumeExtentGroups * v.Geometry().GroupSize() }
