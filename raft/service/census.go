package service

import (
	"maps"
	"sync"

	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Census is the part of the cluster's health that only the leader knows, for its metrics. Unlike
// the reports of primaries, it covers servers that are down and volumes that are closed.
type Census struct {
	Nodes              []*metapb.Node
	Volumes, Snapshots map[metapb.VolumeHealth_State]int
	CorruptingDisks    []*metapb.Disk
	OverdueScrubs      int
	Spaces             map[string]*metapb.Space // by disk id
	Waits              []diagnosis.Wait
}

// Census returns nil unless this server leads. It does not wait for a quorum.
func (s *statusAPI) Census() *Census {
	v := s.store.view()
	term, leads := s.store.beginTerm()
	if !leads || v.Cluster() == nil {
		return nil
	}
	c, in := s.countVolumes(term), s.observer.observe(v)
	c.Nodes, c.Spaces, c.Waits = s.nodes.ShownNodes(v), diskSpaces(s.space.Last(v)), in.Waits()
	for _, d := range v.Disks() {
		if in.Corrupting(d) {
			c.CorruptingDisks = append(c.CorruptingDisks, d)
		}
	}
	return c
}

// volumeCounts is the part of the last Census that took a pass over the volumes.
type volumeCounts struct {
	mu   sync.Mutex
	lull leader.Lull
	last Census
}

// countVolumes returns a Census with only the counts of volumes.
func (s *statusAPI) countVolumes(term uint64) *Census {
	counts := &s.counts
	counts.mu.Lock()
	defer counts.mu.Unlock()
	revision := s.exporters.Revision() // before the problems that it stands for
	if in := s.observer.observe(s.store.view()); !counts.lull.Lasts(in.Now, term, in.View.Index(), s.nodes.Revision(), revision) {
		counts.last = takeCensus(in.Health(), &counts.lull)
	}
	c := counts.last
	c.Volumes, c.Snapshots = maps.Clone(c.Volumes), maps.Clone(c.Snapshots)
	return &c
}

// takeCensus counts the volumes, and ends the lull when time alone may change a count.
func takeCensus(health *diagnosis.Health, lull *leader.Lull) Census {
	c := Census{Volumes: map[metapb.VolumeHealth_State]int{}, Snapshots: map[metapb.VolumeHealth_State]int{}}
	for _, vol := range health.View.Volumes(metadata.Position{}, 0) {
		if vol.GetDeletion() != nil { // deleting a broken volume ends its alerts
			continue
		}
		counts := c.Volumes
		if vol.GetSnapshot() {
			counts = c.Snapshots
		}
		// No alert may fire for a reclaimable snapshot, because the status would not explain it.
		id := query.ID(vol.GetId())
		if state := health.Of(id).GetState(); state == metapb.VolumeHealth_HEALTHY || !health.View.Reclaimable(id) {
			counts[state]++
		}
		if vol.GetSource().GetPending() || vol.GetRevert().GetPending() { // it may get stuck
			lull.End()
		}
	}
	for _, vol := range health.View.Scrubbable() {
		if health.ScrubOverdue(vol) {
			c.OverdueScrubs++
		}
		lull.EndBy(health.ScrubOverdueAt(vol))
	}
	return c
}
