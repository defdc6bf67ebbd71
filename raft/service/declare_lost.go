package service

import (
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// DeclareLost implements the API. Only an operator can give up the last in-sync replica, and only
// while it is unreachable.
func (s *Service) DeclareLost(ctx context.Context, in *metapb.DeclareLostRequest) (*metapb.Volume, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	vol, id, err := find(v, in.GetVolume())
	if err != nil {
		return nil, err
	}
	there := func(disk string) bool {
		return !s.nodes.failed(v, disk) && s.answers(ctx, v, diskOf(v, disk).GetNode())
	}
	copies := v.Copies(id)
	for _, disk := range in.GetDisks() {
		if !slices.ContainsFunc(copies, func(m *metapb.Member) bool { return m.GetDiskId() == disk }) {
			return nil, fmt.Errorf("%w: disk %.80s holds no replica of volume %q", block.ErrInvalid, disk, vol.GetName())
		}
		if diskOf(v, disk) != nil && !there(disk) {
			return nil, fmt.Errorf("%w: disk %s has failed or is unreachable, so its replica of volume %q cannot be kept: bring it back, or choose another replica", block.ErrPrecondition, disk, vol.GetName())
		}
	}
	lost := false
	for run, disks := range completeCopies(v, id, there) {
		lost = lost || len(disks) == 0
		if len(disks) > 0 && !slices.ContainsFunc(disks, func(d string) bool { return slices.Contains(in.GetDisks(), d) }) && len(in.GetDisks()) > 0 {
			return nil, fmt.Errorf("%w: disk %s has a reachable in-sync replica of extent group %d of volume %q: include it in the replicas to keep", block.ErrPrecondition, disks[0], run, vol.GetName())
		}
	}
	if !lost {
		return nil, fmt.Errorf("%w: every part of volume %q has a reachable in-sync replica: no data is lost", block.ErrPrecondition, vol.GetName())
	}
	r, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeclareLost{DeclareLost: &metapb.DeclareLost{
		VolumeId: id.String(), Version: in.GetVersion(), Disks: in.GetDisks(),
	}}})
	if err != nil {
		return nil, err
	}
	return value[*metapb.Volume](r)
}

// completeCopies yields each run of a volume with the disks of its reachable in-sync replicas.
func completeCopies(v *metadata.View, id block.VolumeID, there func(disk string) bool) func(func(uint32, []string) bool) {
	counts := map[string]bool{} // each disk is asked once, however many runs there are
	for _, m := range v.Members(id) {
		counts[m.GetDiskId()] = m.GetState() == metapb.Member_IN && !m.GetRolledBack() && there(m.GetDiskId())
	}
	return func(yield func(uint32, []string) bool) {
		for run := range v.Runs(id) {
			if !yield(run.GetIndex(), slices.DeleteFunc(run.GetDisks(), func(d string) bool { return !counts[d] })) {
				return
			}
		}
	}
}

// blocked reports whether part of a volume has no reachable in-sync replica. It sends no probes.
func (s *Service) blocked(v *metadata.View, id block.VolumeID) bool {
	there := func(disk string) bool { return !s.nodes.failed(v, disk) && s.nodes.up(diskOf(v, disk).GetNode()) }
	for _, disks := range completeCopies(v, id, there) {
		if len(disks) == 0 {
			return true
		}
	}
	return false
}

// place returns the location and state of a member's disk.
func (s *Service) place(v *metadata.View, id block.VolumeID, m *metapb.Member) *metapb.Place {
	d := diskOf(v, m.GetDiskId())
	p := &metapb.Place{
		Node: d.GetNode(), Rack: v.Node(d.GetNode()).GetRack(), Path: d.GetPath(),
		Away: s.nodes.failed(v, m.GetDiskId()) || !s.nodes.up(d.GetNode()),
		Used: s.nodes.usage.of(id.String(), m.GetDiskId()),
	}
	if m.GetState() == metapb.Member_OUT {
		p.LeftAt = leftAt(v, id, m.GetDiskId())
	}
	return p
}

// leftAt is when a member was last marked out, or 0 if that event is no longer kept.
func leftAt(v *metadata.View, id block.VolumeID, disk string) int64 {
	events, _ := v.Events(v.ForgottenEvents())
	for _, e := range slices.Backward(events) {
		if e.GetType() == metadata.MemberLeft && e.GetVolumeId() == id.String() && e.GetDiskId() == disk {
			return e.GetTime()
		}
	}
	return 0
}
