package placement

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// MaxFileSize is the largest image file that a disk can hold, in bytes. A disk that has not
// reported a limit is assumed to hold the largest volume.
func MaxFileSize(d *metapb.Disk) int64 { return cmp.Or(d.GetMaxFileSize(), block.MaxVolumeSize) }

// CheckFileSize returns ErrTooLarge if too few nodes (of the rack, unless it is empty) have a disk
// whose file system can hold a file of size bytes. Drained disks do not count.
func (c Cluster) CheckFileSize(p *metapb.Policy, rack string, size int64) error {
	return checkFileSize(p, rack, size, c.withDisksFor(p).maxFileSize(int(p.GetReplicas()), rack, false))
}

func checkFileSize(p *metapb.Policy, rack string, size, limit int64) error {
	if size <= limit {
		return nil
	}
	return fmt.Errorf("%w: it needs a file of %s, and with replicas %d the disks' file systems%s limit files to %s (%d bytes): "+
		"stay within that size, or add disks with XFS",
		block.ErrTooLarge, block.FormatSize(size), p.GetReplicas(), inRack(rack), block.FormatSize(limit), limit)
}

// maxFileSize is the largest file that as many nodes as replicas can each hold; with fewer nodes,
// that all of them can. Failed and full disks count, because those states can pass.
func (c Cluster) maxFileSize(replicas int, rack string, withDrained bool) int64 {
	eligible, largest := map[string]bool{}, map[string]int64{} // by node
	for _, n := range c.Nodes {
		eligible[n.Name] = rack == "" || n.Rack == rack
	}
	for _, d := range c.Disks {
		unmeasured := d.State == metapb.Disk_FAILED && d.MaxFileSize == 0
		if eligible[d.Node] && !unmeasured && (withDrained || !d.Drained) {
			largest[d.Node] = max(largest[d.Node], MaxFileSize(d))
		}
	}
	if len(largest) == 0 || replicas < 1 {
		return block.MaxVolumeSize
	}
	return slices.Sorted(maps.Values(largest))[max(len(largest)-replicas, 0)]
}

// refusal is the error of Place for a shortage.
func (p *placer) refusal(c Cluster, shortage error) error {
	if !p.limited {
		return shortage
	}
	limit := c.withDisksFor(p.q.Policy).maxFileSize(int(p.q.Policy.GetReplicas()), p.rack, true)
	if err := checkFileSize(p.q.Policy, p.rack, p.q.FileSize, limit); err != nil {
		return err
	}
	if len(p.q.ExtentGroups) > 1 { // the lower extent groups may fit on the excluded disks
		return fmt.Errorf("%w: some disks cannot hold the last of these extent groups: place them one at a time", block.ErrTooLarge)
	}
	return fmt.Errorf("%w; only disks whose file system can hold a file of %s qualify, such as XFS", shortage, block.FormatSize(p.q.FileSize))
}
