package service

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// incidentWindow is how long an incident of corruption counts against its disk.
const incidentWindow = 7 * 24 * time.Hour

func (s *Service) windowStart() int64 { return s.config.Clock().Add(-incidentWindow).UnixNano() }

// recordCorruption commits the rises in a heartbeat's totals. After a failure the next heartbeat
// shows them again.
func (s *Service) recordCorruption(ctx context.Context, v *metadata.View, node *metapb.Node, disks []*metapb.Disk) {
	if v.Level() < metadata.LevelChecksums {
		return
	}
	for _, d := range disks {
		total := d.GetErrors().GetCorruptBlocks() + d.GetErrors().GetDamagedPages()
		if !diskOf(v, d.GetId()).GetCorruption().RisesTo(node.GetProcess(), total) {
			continue
		}
		c := &metapb.RecordCorruption{
			DiskId: d.GetId(), Process: node.GetProcess(), Total: total, Limit: uint32(s.config.CorruptionLimit),
			MergeAfter: s.config.Clock().Add(-s.config.IncidentSpacing).UnixNano(), CountAfter: s.windowStart(),
		}
		if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_RecordCorruption{RecordCorruption: c}}); err != nil {
			s.log.Warn("cannot record a disk's corruption; will retry", "disk_id", d.GetId(), "err", err)
			return
		}
	}
}

// corrupting reports whether a disk has reached the limit of incidents.
func (s *Service) corrupting(d *metapb.Disk) bool {
	limit := s.config.CorruptionLimit
	return limit > 0 && d.GetNode() != "" && d.GetCorruption() != nil && d.GetCorruption().IncidentsAfter(s.windowStart()) >= limit
}

// drainCorrupting starts at most one drain.
func (s *Service) drainCorrupting(ctx context.Context, v *metadata.View) error {
	for _, d := range v.Disks() {
		if d.GetDrained() || !s.corrupting(d) || s.drainObstacle(v, d) != "" {
			continue
		}
		c := &metapb.DrainCorrupting{DiskId: d.GetId(), Limit: uint32(s.config.CorruptionLimit), CountAfter: s.windowStart()}
		if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_DrainCorrupting{DrainCorrupting: c}}); err != nil {
			return err
		}
		s.log.Warn("a disk keeps corrupting data; draining it", "disk_id", d.GetId(), "node", d.GetNode())
		s.movement.wake()
		break
	}
	return nil
}

// drainObstacle says why a corrupting disk is not drained automatically, or returns "".
func (s *Service) drainObstacle(v *metadata.View, d *metapb.Disk) string {
	history := d.GetCorruption()
	if history.IncidentsAfter(max(s.windowStart(), history.GetKeptAt())) < s.config.CorruptionLimit {
		return "its drain was cancelled"
	}
	if other := v.AutomaticDrain(); other != nil {
		return fmt.Sprintf("disk %s is draining for the same reason", other.GetId())
	}
	if !s.nodes.usage.known(d.GetId()) {
		return "its server has not reported its usage yet"
	}
	if mayDrain(v, []string{d.GetId()}) != nil || !s.roomElsewhere(v, d) {
		return "no other disk can take its data: add one with `gabion disk add NODE PATH`"
	}
	return ""
}

// roomElsewhere reports whether each replica set on a disk has a target that is available now, and
// the possible targets together have room for the disk's data.
func (s *Service) roomElsewhere(v *metadata.View, from *metapb.Disk) bool {
	cell := s.nodes.cell(v)
	for i, d := range cell.Disks {
		if d.GetId() == from.GetId() {
			cell.Disks[i] = proto.CloneOf(d)
			cell.Disks[i].Drained = true
		}
	}
	var needed int64
	sets, taken := 0, map[string]int{} // by node: the sets that have another replica there
	for _, id := range v.Contents(func(d *metapb.Disk) bool { return d.GetId() == from.GetId() })[from.GetId()].Volumes {
		if detail := s.nodes.usage.detail(id.String(), from.GetId()); detail != nil {
			needed += detail.GetCharged()
		} else {
			needed += s.nodes.usage.of(id.String(), from.GetId())
		}
		for _, set := range v.Layout(id).Sets {
			if !slices.Contains(set.Disks, from.GetId()) {
				continue
			}
			if _, err := replaceDisk(cell, v, id, v.Run(id, block.RunIndex(set.Runs[0]))); err != nil {
				return false
			}
			sets++
			for _, other := range set.Disks {
				if other != from.GetId() {
					taken[diskOf(v, other).GetNode()]++
				}
			}
		}
	}
	for _, d := range cell.Disks {
		node := d.GetNode()
		if taken[node] < sets && !placement.Leaves(d) && !s.unreachable(v, d) && !v.Node(node).GetCordoned() {
			needed -= max(d.GetAvailable()-d.GetCapacity()/10, 0) // moves leave a tenth free
		}
	}
	return needed <= 0
}
