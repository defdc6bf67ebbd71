package service

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (g *guarded) advice(node string, to *metapb.Disk, rebuild bool) *metapb.ReserveCopyResponse {
	return testkit.Must(g.ReserveCopy(g.t.Context(), &metapb.ReserveCopyRequest{Node: node, ToDisk: to.Id, Rebuild: rebuild}))
}

// afterReport is like after, for a cluster whose only node sends this heartbeat.
func (g *guarded) afterReport(d time.Duration, in *metapb.ReportDisksRequest) {
	g.clock.pass(d)
	testkit.Must(g.ReportDisks(g.t.Context(), in))
	state, _ := g.node.Leadership()
	g.service.leader.IntegrityRound(g.t.Context(), state.Term)
}

func TestEachDiskOfAServerRunsOneScrub(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 1)
	disks := []*metapb.Disk{g.disks[0], disk(2, 100*gib)}
	g.register("n1", disks...)
	for i, name := range []string{"a", "b", "c"} {
		g.clock.pass(time.Millisecond)
		g.serve(g.createReplicated(name, 1).Id, "n1", disks[i%2]).commit(disks[i%2])
	}
	g.afterReport(7*day, &metapb.ReportDisksRequest{Node: "n1", Disks: disks})
	g.scrubbing("a", "b")
}

func TestStatusWarnsBeforeScrubsAreOverdue(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 1)
	d := g.disks[0]
	a, b := g.filled("a", d), g.filled("b", d)
	beat := &metapb.ReportDisksRequest{Node: "n1", Disks: g.disks, Contents: []*metapb.DiskContent{
		{DiskId: d.Id, Used: map[string]int64{a.fence.VolumeId: gib, b.fence.VolumeId: gib}},
	}}
	g.afterReport(7*day, beat)
	if got, want := g.advice("n1", d, false).ScrubRate, int64(2*gib/(7*day/2).Seconds()); got < want || got > want+want/100 {
		t.Errorf("the rate is %d, want %d for both volumes in half an interval", got, want)
	}
	var offset int64
	scrubTwoHours := func(perSecond int64) {
		for range 12 {
			offset += 600 * perSecond
			a.report(&metapb.Scrub{Offset: offset, Checked: offset}, false)
			g.afterReport(600*time.Second, beat)
		}
	}
	scrubTwoHours(2 << 10)
	says(t, g.status(), "disk "+d.Id, "will be overdue", "13 days", "--scrub-interval to 20d")
	scrubTwoHours(8 << 10)
	g.mentions("overdue", false)

	g.mustScrub("a", false)
	g.afterReport(time.Second, beat)
	if got := g.advice("n1", d, false).ScrubRate; got < 100*gib {
		t.Errorf("the rate of a manual scrub is %d", got)
	}
}

func TestServersLearnOfEachOthersRebuilds(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 2)
	target, other := g.disks[0], g.disks[1]
	testkit.Eventually(t, 10*time.Second, "n2 learns of the rebuild, and n1 does not yield to itself", func() bool {
		return !g.advice("n1", target, true).Rebuilding && g.advice("n2", target, false).Rebuilding
	})
	if g.advice("n2", other, false).Rebuilding {
		t.Error("the rebuild holds up another disk")
	}
	if g.after(2 * time.Second); g.advice("n2", target, false).Rebuilding {
		t.Error("the rebuild still counts after its end")
	}
}

func TestStreamsLearnOfRebuildsFromTheirSource(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 3)
	outranked := func(to *metapb.Disk, rebuild bool) bool {
		in := &metapb.ReserveCopyRequest{Node: "n1", FromDisk: g.disks[0].Id, ToDisk: to.Id, Rebuild: rebuild}
		return testkit.Must(g.ReserveCopy(t.Context(), in)).Rebuilding
	}
	testkit.Eventually(t, 10*time.Second, "the stream to another target yields", func() bool {
		return !outranked(g.disks[1], true) && outranked(g.disks[2], false)
	})
}
