package leader

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestReclaimOfAReplicaThatNoPrimaryCanDiscard(t *testing.T) {
	for othersLost, want := range map[bool]string{false: "", true: "purge v6"} {
		c := newReclaimCase(t)
		c.surplus(6, 10)
		c.fill(99)
		c.expectIn(reclaimEvery, "drop v6")
		c.others(6, func(m *metapb.Replica) { query.Disk(c.Fleet.View(), m.DiskId).Lost, m.MovedGeneration = othersLost, 1 })
		a := c.Space.Current(c.Fleet.View())
		c.others(6, func(m *metapb.Replica) {
			if a.Stranded(c.volume(6).Id, m.DiskId) {
				t.Error("a replica that still has extent groups counts as dropped")
			}
		})
		if items := a.ForWrite(c.stored(), c.volume(4), 0); othersLost && items[0].Kind != space.LastReplica {
			t.Errorf("the dropped replica yields as a %v", items[0].Kind)
		}
		testkit.Must(c.reclaimer.ForWrite(t.Context(), c.volume(4), c.disk))
		c.expectIn(0, want)
	}
}

func TestReclaimFindsNothingOnAMemberThatNeverHadData(t *testing.T) {
	c := newReclaimCase(t)
	c.surplus(6, 10)
	c.fill(99)
	c.expectIn(reclaimEvery, "drop v6")
	for _, m := range c.Fleet.View().ReplicaRecords(query.ID(c.volume(6).Id)) {
		query.Disk(c.Fleet.View(), m.DiskId).Lost, m.MovedGeneration = m.DiskId != c.disk, 0
	}
	if c.Space.Current(c.Fleet.View()).Stranded(c.volume(6).Id, c.disk) {
		t.Error("the member has a dropped replica")
	}
}
