package leader

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// incidentWindow is how long an incident of corruption counts against its disk.
const incidentWindow = 7 * 24 * time.Hour

// incidentSpacing is the least time between two incidents of a disk.
const incidentSpacing = 10 * time.Minute

func windowStart(now time.Time) int64 { return now.Add(-incidentWindow).UnixNano() }

// Incidents counts the incidents of corruption that count against a disk now.
func Incidents(d *metapb.Disk, now time.Time) int {
	return d.GetCorruption().IncidentsAfter(windowStart(now))
}

// Corrupting reports whether a disk has reached a limit of incidents; 0 is no limit.
func Corrupting(d *metapb.Disk, limit int, now time.Time) bool {
	return limit > 0 && d.GetNode() != "" && d.GetCorruption() != nil && Incidents(d, now) >= limit
}

// CorruptionMonitor records the corruption that heartbeats report, and drains the disks that keep
// corrupting data. See "Disks that corrupt data" in DESIGN.md.
type CorruptionMonitor struct {
	Env
	Limit   int    // of a disk's incidents; 0: none
	OnDrain func() // called when a drain has started
}

// Record commits the rises in a heartbeat's totals. After a failure the next heartbeat shows them
// again.
func (m *CorruptionMonitor) Record(ctx context.Context, v *metadata.View, node *metapb.Node, disks []*metapb.Disk) {
	for _, d := range disks {
		total := d.GetErrors().GetCorruptBlocks() + d.GetErrors().GetDamagedPages()
		if !query.Disk(v, d.GetId()).GetCorruption().RisesTo(node.GetProcess(), total) {
			continue
		}
		c := &metapb.RecordCorruption{
			DiskId: d.GetId(), Process: node.GetProcess(), Total: total, Limit: uint32(m.Limit),
			MergeAfter: m.Clock().Add(-incidentSpacing).UnixNano(), CountAfter: windowStart(m.Clock()),
		}
		if _, err := m.Propose(ctx, &metapb.Command{Kind: &metapb.Command_RecordCorruption{RecordCorruption: c}}); err != nil {
			m.Log.Warn("cannot record a disk's corruption; will retry", "disk_id", d.GetId(), "err", err)
			return
		}
	}
}

// Round starts at most one drain.
func (m *CorruptionMonitor) Round(ctx context.Context) error {
	v := m.View()
	for _, d := range v.Disks() {
		if d.GetDrained() || !Corrupting(d, m.Limit, m.Clock()) || m.drainObstacle(v, d) != "" {
			continue
		}
		c := &metapb.DrainCorrupting{DiskId: d.GetId(), Limit: uint32(m.Limit), CountAfter: windowStart(m.Clock())}
		if _, err := m.Propose(ctx, &metapb.Command{Kind: &metapb.Command_DrainCorrupting{DrainCorrupting: c}}); err != nil {
			return err
		}
		m.Log.Warn("a disk keeps corrupting data; draining it", "disk_id", d.GetId(), "node", d.GetNode())
		m.OnDrain()
		break
	}
	return nil
}

// drainObstacle says why a corrupting disk is not drained automatically, or returns "".
func (m *CorruptionMonitor) drainObstacle(v *metadata.View, d *metapb.Disk) string {
	history := d.GetCorruption()
	if history.IncidentsAfter(max(windowStart(m.Clock()), history.GetKeptAt())) < m.Limit {
		return "its drain was cancelled"
	}
	if other := v.AutomaticDrain(); other != nil {
		return fmt.Sprintf("disk %s is draining for the same reason", metadata.DiskName(other))
	}
	if !m.Nodes.Usage.Known(d.GetId()) {
		return "its server has not reported its usage yet"
	}
	if query.CheckDrain(v, []string{d.GetId()}) != nil || !m.roomElsewhere(v, d) {
		return "no other disk can take its data: add one with `gabion disk add " + text.ShellWord(d.LastNode()) + " PATH`"
	}
	return ""
}

// roomElsewhere reports whether each replica set on a disk has a target that is available now, and
// the possible targets together have room for the disk's data.
func (m *CorruptionMonitor) roomElsewhere(v *metadata.View, from *metapb.Disk) bool {
	topology := m.Nodes.Topology(v)
	for i, d := range topology.Disks {
		if d.GetId() == from.GetId() {
			topology.Disks[i] = proto.CloneOf(d)
			topology.Disks[i].Drained = true
		}
	}
	var needed int64
	sets, taken := 0, map[string]int{} // by node: the sets that have another replica there
	for _, id := range v.Contents(func(d *metapb.Disk) bool { return d.GetId() == from.GetId() })[from.GetId()].Volumes {
		if v.Reclaimable(id) {
			continue
		}
		needed += m.Nodes.Usage.Charged(id.String(), from.GetId())
		for _, set := range v.Layout(id).Sets {
			if !slices.Contains(set.Disks, from.GetId()) {
				continue
			}
			if !query.CanReplace(topology, v, id, v.ExtentGroup(id, block.GroupIndex(set.ExtentGroups[0]))) {
				return false
			}
			sets++
			for _, other := range set.Disks {
				if other != from.GetId() {
					taken[query.Disk(v, other).GetNode()]++
				}
			}
		}
	}
	account := m.Space.Recent(v)
	for _, d := range topology.Disks {
		node := d.GetNode()
		if taken[node] < sets && !placement.Leaves(d) && !m.Nodes.Unreachable(v, d) && !v.Node(node).GetCordoned() {
			needed -= max(account.Of(d).Room(placement.HighWater), 0)
		}
	}
	return needed <= 0
}

// Obstacles says why corrupting disks are not drained automatically, by id.
func (m *CorruptionMonitor) Obstacles(v *metadata.View) map[string]string {
	obstacles := map[string]string{}
	for _, d := range v.Disks() {
		if !d.GetDrained() && Corrupting(d, m.Limit, m.Clock()) {
			obstacles[d.GetId()] = m.drainObstacle(v, d)
		}
	}
	return obstacles
}
