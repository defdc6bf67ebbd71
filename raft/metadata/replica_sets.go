package metadata

import (
	"github.com/gabion-storage/gabion/server/block"
)

// ReplicaSets returns placement.Request.Sets: the distinct disk lists of a volume's runs, as they
// will be after its move unless that is paused.
func (v *View) ReplicaSets(id block.VolumeID) (sets [][]string) {
	vol, ok := v.volumes.Get(id)
	if !ok {
		return nil
	}
	moving := map[uint32]bool{}
	for _, index := range v.activeMove(vol).GetRuns() {
		moving[index] = true
	}
	seen := map[replicas]bool{}
	for index, r := range entries(vol.runs) {
		if moving[uint32(index)] {
			r, _ = v.afterMove(vol, vol.move, uint32(index)) // a stored move applies to all its runs
		}
		if !seen[r] {
			seen[r], sets = true, append(sets, v.run(index, r).Disks)
		}
	}
	return sets
}
