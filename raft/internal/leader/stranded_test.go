package leader

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestReclaimOfAReplicaThatNoPrimaryCanDiscard(t *testing.T) {
	for othersLost, want := range map[bool]string{false: "", true: "purge v6"} {
		c := newReclaimCase(t)
		c.surplus(6, 10)
		c.fill(99)
		c.expectIn(reclaimEvery, "drop v6")
		c.others(6, func(m *metapb.Member) { query.Disk(c.Fleet.View(), m.DiskId).Lost = othersLost })
		testkit.Must(c.reclaimer.ForWrite(t.Context(), c.volume(4), c.disk))
		c.expectIn(0, want)
	}
}
