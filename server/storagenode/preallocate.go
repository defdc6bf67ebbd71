package storagenode

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// preallocationRegistry implements replica.PreallocationRegistry with this server's copy of the
// metadata.
type preallocationRegistry struct{ server *environment }

// Preallocated is empty until the local state includes this process's registration. An earlier
// state may lack extent groups, whose zeros the disks would then free.
func (r preallocationRegistry) Preallocated() (ids []block.VolumeID) {
	s, view := r.server, r.server.machine.View()
	if view.Node(s.Node).GetProcess() != s.process.String() {
		return nil
	}
	for vol := range view.Preallocated() {
		if id, err := block.ParseUUID(vol.GetId()); err == nil && takesSpace(vol) {
			ids = append(ids, block.VolumeID{UUID: id})
		}
	}
	return ids
}

func (r preallocationRegistry) ExtentGroupsOn(id block.VolumeID, disk block.DiskID) (groups []block.GroupIndex) {
	name := disk.String()
	for group := range r.server.machine.View().ExtentGroups(id) {
		if slices.Contains(group.GetDisks(), name) {
			groups = append(groups, block.GroupIndex(group.GetIndex()))
		}
	}
	return groups
}

func (r preallocationRegistry) Rebuilding(disk block.DiskID) bool {
	name := disk.String()
	for _, move := range r.server.machine.View().Moves() {
		if move.GetToDisk() == name && move.GetReason() == metapb.Move_REBUILD {
			return true
		}
	}
	return false
}

// takesSpace reports whether the disks should work on a volume's preallocation.
func takesSpace(vol *metapb.Volume) bool {
	return vol.Preallocated() && vol.GetRecovery() == nil && vol.GetDeletion() == nil
}

// unshareBelow implements image.Hooks.UnshareBelow.
func (r preallocationRegistry) unshareBelow(id block.VolumeID) float64 {
	view, relatives := r.server.machine.View(), map[string]*metapb.Volume{}
	for _, other := range view.Relatives(id) {
		vol := view.Volume(other)
		relatives[vol.GetId()] = vol
	}
	for vol := range view.Pending() { // which Relatives omits
		if vol.GetFamily() == view.Family(id).String() {
			relatives[vol.GetId()] = vol
		}
	}
	return unsharingMark(view.Volume(id), view.Attachments(id), relatives, time.Now())
}

// unsharingMark has the rules of "Preallocated images" in server/image/CLONES.md.
func unsharingMark(vol *metapb.Volume, users []*metapb.Attachment, relatives map[string]*metapb.Volume, now time.Time) float64 {
	young := func(v *metapb.Volume) bool { return now.Sub(time.Unix(0, v.GetCreatedAt())) < fill.ShortLife }
	writes := func(a *metapb.Attachment) bool { return !a.GetReadOnly() }
	if vol.GetSource() != nil && young(vol) && len(users) > 0 && !slices.ContainsFunc(users, writes) {
		return 0
	}
	var borrows, lends bool
	for _, other := range relatives {
		switch {
		case other.GetCreatedAt() < vol.GetCreatedAt():
			borrows = true
		case other.GetSnapshot():
			lends = lends || other.PredatesRevertOf(vol)
		case !mayDescend(other, vol, relatives):
		case young(other), other.GetDeletion() != nil:
			return 0
		default:
			lends = true
		}
	}
	if lends && !borrows {
		return fill.LowWater
	}
	return 1
}

// mayDescend reports whether a clone's sources lead to vol, or to an unknown volume that may have.
func mayDescend(clone, vol *metapb.Volume, relatives map[string]*metapb.Volume) bool {
	for ; clone != nil; clone = relatives[clone.GetSource().GetVolumeId()] {
		source := clone.GetSource().GetVolumeId()
		if source == vol.GetId() {
			return true
		}
		if source == vol.GetSource().GetVolumeId() || clone.GetCreatedAt() < vol.GetCreatedAt() {
			return false
		}
	}
	return true
}
