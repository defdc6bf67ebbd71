package service

import (
	"maps"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestCensus(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 3)
	g.filled("replicated", g.disks...)
	g.filled("single", g.disks[2])
	g.create("empty", gib)
	type counts = map[metapb.VolumeHealth_State]int
	check := func(volumes counts, nodesUp, corrupting, overdue int) {
		t.Helper()
		c, up := g.service.Census(), 0
		for _, n := range c.Nodes {
			if n.Up {
				up++
			}
		}
		if !maps.Equal(c.Volumes, volumes) || len(c.Nodes) != 3 || up != nodesUp || len(c.CorruptingDisks) != corrupting || c.OverdueScrubs != overdue {
			t.Fatalf("the census is %+v", c)
		}
	}
	check(counts{metapb.VolumeHealth_HEALTHY: 3}, 3, 0, 0)

	g.after(2*DefaultScrubInterval + 1)
	g.corrupt(g.disks[0], DefaultCorruptionLimit)
	check(counts{metapb.VolumeHealth_HEALTHY: 3}, 3, 1, 2)

	g.disks = g.disks[:2]
	g.after(g.service.config.DownAfter)
	check(counts{metapb.VolumeHealth_HEALTHY: 1, metapb.VolumeHealth_DEGRADED: 1, metapb.VolumeHealth_BLOCKED: 1}, 2, 1, 2)
}

func TestCensusCountsAgainOnlyAfterAChange(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 1, func(c *Config) { c.ScrubInterval, c.DownAfter = time.Minute, time.Hour })
	g.filled("v", g.disks...)
	g.service.Census()
	g.service.counts.last.OverdueScrubs = -1 // a count would replace it
	overdueAfter := func(d time.Duration, want int) {
		t.Helper()
		g.clock.pass(d)
		if got := g.service.Census().OverdueScrubs; got != want {
			t.Fatalf("after %v, %d scrubs are overdue, want %d", d, got, want)
		}
	}
	overdueAfter(2*time.Minute, -1)
	overdueAfter(time.Nanosecond, 1)
}

func TestCensusOmitsUnhealthyReclaimableSnapshots(t *testing.T) {
	t.Parallel()
	w, p := filled(t)
	p.snapshotNow("db", "own", true)
	testkit.Must(w.ReleaseSnapshot(t.Context(), &metapb.ReleaseSnapshotRequest{SnapshotId: p.snapshotNow("db", "backup", true)}))
	if got := w.service.Census().Snapshots; got[metapb.VolumeHealth_HEALTHY] != 2 {
		t.Errorf("the snapshots are %v", got)
	}
	w.clock.pass(2 * w.service.config.DownAfter)
	if got := w.service.Census().Snapshots; got[metapb.VolumeHealth_BLOCKED] != 1 {
		t.Errorf("without their server, the snapshots are %v", got)
	}
}
