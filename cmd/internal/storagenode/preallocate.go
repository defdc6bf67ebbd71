package storagenode

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// preallocationRegistry implements replica.PreallocationRegistry with this server's copy of the
// metadata.
type preallocationRegistry struct{ server *Server }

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

func (r preallocationRegistry) RunsOn(id block.VolumeID, disk block.DiskID) (runs []block.RunIndex) {
	name := disk.String()
	for run := range r.server.machine.View().Runs(id) {
		if slices.Contains(run.GetDisks(), name) {
			runs = append(runs, block.RunIndex(run.GetIndex()))
		}
	}
	return runs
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
