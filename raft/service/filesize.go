package service

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// setMaxFileSizes copies the limits that a node reports into its disks, once every server can store
// them. A disk that reports none, such as a failed one, keeps its last limit.
func setMaxFileSizes(v *metadata.View, disks []*metapb.Disk, sizes map[string]int64) {
	stored := v.Level() >= metadata.LevelFileSizes
	for _, d := range disks {
		if d.MaxFileSize = 0; stored {
			d.MaxFileSize = cmp.Or(sizes[d.GetId()], diskOf(v, d.GetId()).GetMaxFileSize())
		}
	}
}

// fileSizeFor is how long an image file must be to hold a run of a volume of size bytes.
func fileSizeFor(v *metadata.View, run uint32, size int64) int64 {
	return min((int64(run)+1)*v.Geometry().RunSize(), size)
}

// requiredRack is the rack that all replicas of a volume must be in; empty: any.
func requiredRack(vol *metapb.Volume) string {
	if vol.GetPolicy().GetAccess() == metapb.Policy_SAME_RACK {
		return vol.GetRack()
	}
	return ""
}

// checkFileSize refuses a volume whose wanted size is beyond the largest file of the disks.
func checkFileSize(v *metadata.View, vol *metapb.Volume) error {
	return placement.Cell{Nodes: v.Nodes(), Disks: v.Disks()}.CheckFileSize(vol.Wanted(), requiredRack(vol), vol.GetWantedSize())
}

// checkLastRun refuses growth to size bytes if the volume's last run, which grows where it is, would
// pass the largest file of one of its disks.
func checkLastRun(v *metadata.View, id block.VolumeID, size int64) error {
	now := v.Volume(id).GetSize()
	if size <= now {
		return nil
	}
	run := v.Run(id, v.Geometry().Run(now-1))
	return checkDisks(v, run.GetDisks(), fileSizeFor(v, run.GetIndex(), size))
}

// checkSourceDisks refuses a snapshot or clone of size bytes that a disk of its source cannot hold:
// each in-sync replica creates the new image file at its full size.
func checkSourceDisks(v *metadata.View, source block.VolumeID, size int64) error {
	var disks []string
	for _, m := range v.Copies(source) {
		if m.GetState() == metapb.Member_IN {
			disks = append(disks, m.GetDiskId())
		}
	}
	return checkDisks(v, disks, size)
}

func checkDisks(v *metadata.View, disks []string, size int64) error {
	for _, id := range disks {
		d := diskOf(v, id)
		if limit := placement.MaxFileSize(d); size > limit {
			return fmt.Errorf("%w: it needs a file of %s on %s, whose file system limits files to %s (%d bytes): "+
				"`gabion disk drain %s` moves the data to other disks, which should have XFS",
				block.ErrTooLarge, block.FormatSize(size), diskName(d), block.FormatSize(limit), limit, id)
		}
	}
	return nil
}

// lastRunOn is the highest run of a volume on a disk, which needs the largest file; nil: none.
func lastRunOn(v *metadata.View, id block.VolumeID, disk string) (last *metapb.Run) {
	for run := range v.Runs(id) {
		if slices.Contains(run.GetDisks(), disk) {
			last = run
		}
	}
	return last
}
