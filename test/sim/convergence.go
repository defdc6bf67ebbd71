package sim

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

const (
	// planQuiet is how long the planner must order nothing for its plan to count as empty. It
	// exceeds the delay of a late command, and the minute for which the planner avoids a disk.
	planQuiet = 70 * time.Second
	// convergeWithin bounds the time to an empty plan. A planner that oscillates exceeds it.
	convergeWithin = 10 * time.Minute
)

// converge waits until every volume meets its policy and the plan is empty.
func (s *sim) converge() {
	s.t.Helper()
	for end, since := s.now+convergeWithin, s.now; s.now < max(since, s.control.lastOrder)+planQuiet; s.run(planEvery) {
		err := s.divergence()
		if err != nil {
			since = s.now
		}
		if s.now > end {
			s.failf("no convergence within %v; the last order was at %v: %v", convergeWithin, s.control.lastOrder, err)
		}
	}
}

// divergence returns a reason why data still has to move, or nil.
func (s *sim) divergence() error {
	v := s.view()
	for id, vol := range volumesOf(v) {
		if m := v.Move(id); m != nil {
			return fmt.Errorf("volume %q is moving %v from %s to %s", vol.Name, m.ExtentGroups, s.net.label(m.FromDisk), s.net.label(m.ToDisk))
		}
		for r := range v.ExtentGroups(id) {
			if err := s.violation(id, r); err != nil {
				return fmt.Errorf("extent group %d of volume %q %w", r.Index, vol.Name, err)
			}
		}
		if !proto.Equal(vol.Policy, vol.Wanted()) {
			return fmt.Errorf("volume %q has policy {%v} and wants {%v}", vol.Name, vol.Policy, vol.Wanted())
		}
	}
	return nil
}

// violation compares an extent group with its volume's policy, independently of the planner.
func (s *sim) violation(id block.VolumeID, r *metapb.ExtentGroup) error {
	p := s.view().Volume(id).Wanted()
	if in := len(inSync(s.view(), id, r)); len(r.Disks) != int(p.Replicas) || in < len(r.Disks) {
		return fmt.Errorf("has %d replicas, %d of them in sync, and wants %d", len(r.Disks), in, p.Replicas)
	}
	if !s.net.onDistinctNodes(r.Disks) {
		return errors.New("has two replicas on one node")
	}
	var eligible []string
	for _, d := range s.view().Disks() {
		if !placement.Leaves(d) && placement.OfType(d, p) {
			eligible = append(eligible, d.Id)
		}
	}
	for _, d := range r.Disks {
		if !slices.Contains(eligible, d) {
			return fmt.Errorf("is on %s, which is drained, lost or of another type", s.net.label(d))
		}
	}
	if has, want := s.net.racks(r.Disks), min(s.net.racks(eligible), len(r.Disks)); p.Spread == metapb.Policy_RACK && has < want {
		return fmt.Errorf("is in %d racks instead of %d", has, want)
	}
	return nil
}

// describeLayout lists the disks, volumes and moves, for the report of a failure.
func (s *sim) describeLayout() (text string) {
	v := s.view()
	for _, d := range s.control.observed().Disks {
		text += fmt.Sprintf("%s (%.8s): %s, %q, %s, %d of %d KiB free, drained %t, lost %t\n", s.net.label(d.Id), d.Id,
			v.Node(d.Node).GetRack(), placement.DiskType(d), d.State, d.Available>>10, d.Capacity>>10, d.Drained, d.Lost)
	}
	for id, vol := range volumesOf(v) {
		text += fmt.Sprintf("volume %q on %s: wants {%v}, move {%v}\n", vol.Name, v.Grant(id).GetNode(), vol.Wanted(), v.Move(id))
		for r := range v.ExtentGroups(id) {
			text += fmt.Sprintf("  extent group %d:", r.Index)
			for _, d := range r.Disks {
				if text += " " + s.net.label(d); !slices.Contains(inSync(v, id, r), d) {
					text += " (out)"
				}
			}
			text += "\n"
		}
	}
	return text
}
