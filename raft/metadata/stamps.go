package metadata

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maxStampedVolumes limits one ReportStamps command.
const maxStampedVolumes = 256

// reportStamps applies each volume's report on its own, so that one deleted volume or replaced
// primary does not refuse the others.
func (d *draft) reportStamps(c *metapb.ReportStampsRequest) error {
	if len(c.Volumes) > maxStampedVolumes {
		return fmt.Errorf("%w: a report has the stamps of %d volumes, but the limit is %d", block.ErrInvalid, len(c.Volumes), maxStampedVolumes)
	}
	d.level = max(d.level, d.rules) // even an empty report raises the level, as in 0.5.0
	for _, report := range c.Volumes {
		v, err := d.find(report.GetVolumeId())
		if err != nil || v.checkFence(&metapb.Fence{Generation: report.GetGeneration(), Version: v.Version}) != nil {
			continue
		}
		next, changed := *v, false
		for _, r := range report.GetReplicas() {
			changed = next.raiseStamp(r.GetDiskId(), r.GetStamp()) || changed
			if m := next.record(r.GetDiskId()); r.GetRolledBackVersion() == v.Version && m != nil && !isOut(m) && !m.RolledBack {
				d.markRolledBack(&next, m)
				changed = true
			}
		}
		if changed {
			d.store(&next)
		}
	}
	return nil
}

// raiseStamp raises the stamp of a replica, and reports whether that changed it.
func (v *volume) raiseStamp(disk string, stamp uint64) bool {
	m := v.record(disk)
	if m == nil || m.Stamp >= stamp {
		return false
	}
	m = proto.CloneOf(m)
	m.Stamp = stamp
	v.setReplica(m)
	return true
}

func (d *draft) markRolledBack(v *volume, m *metapb.Replica) {
	m = proto.CloneOf(m)
	m.RolledBack = true
	v.setReplica(m)
	node := d.diskOf(m).GetNode()
	d.emit(&metapb.Event{Type: replicaRolledBack, VolumeId: v.Id, VolumeName: v.Name, Node: node, DiskId: m.DiskId},
		"disk %s of node %q was rolled back to older content of volume %q, and no other replica can resync it", m.DiskId, node, v.Name)
}

// sameButForStamps compares two states of a replica record, except for what ReportStamps sets.
func sameButForStamps(a, b *metapb.Replica) bool {
	b = proto.CloneOf(b)
	b.Stamp, b.RolledBack = a.Stamp, a.RolledBack
	return proto.Equal(a, b)
}
