package service

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// rebuilding returns a cluster whose disks count as lost after a minute, and a function that runs
// a round of the Rebuilder.
func rebuilding(t *testing.T, nodes int) (*world, []*metapb.Disk, func()) {
	t.Helper()
	w, disks := newWorld(t, func(c *Config) { c.RebuildAfter = time.Minute }), []*metapb.Disk(nil)
	for i := range nodes {
		disks = append(disks, disk(i+1, 100*gib))
	}
	w.beat(disks...)
	c := w.service.leader.Rebuilder
	state, _ := w.node.Leadership()
	return w, disks, func() { c.Round(t.Context(), state.Term) }
}

func (w *world) lost(d *metapb.Disk) bool {
	return query.Disk(w.service.store.view(), d.Id).GetLost()
}

// A disk counts as lost once the leader has continuously seen it unreachable for long enough, and
// until it returns.
func TestLostDisks(t *testing.T) {
	t.Parallel()
	w, d, look := rebuilding(t, 4)
	v := w.createReplicated("v", 3)
	w.serve(v.Id, "n1", d[:3]...).commit(d[:3]...)
	w.clock.pass(time.Minute)
	look() // they are down
	w.clock.pass(time.Hour)
	look() // the leader was paused, and only now receives the heartbeats sent meanwhile
	if w.lost(d[0]) || w.lost(d[2]) {
		t.Fatal("lost though nobody looked")
	}
	w.beat(d...)
	look()
	d[1].State, d[1].Problem = metapb.Disk_FAILED, "it clicks"
	const step = 2 * leader.MaintainEvery
	rounds := 0
	for ; !w.lost(d[2]) && rounds < 100; rounds++ {
		w.beat(d[0], d[1])
		look()
		w.clock.pass(step)
	}
	if took := time.Duration(rounds) * step; took < time.Minute || took > time.Minute+3*step {
		t.Errorf("it was lost after %v", took)
	}
	w.beat(d[0], d[1])
	look()
	if w.lost(d[0]) || !w.lost(d[1]) || !w.lost(d[3]) {
		t.Errorf("lost: %t, the one that failed %t, one without data %t", w.lost(d[0]), w.lost(d[1]), w.lost(d[3]))
	}
	status := w.status()
	says(t, status, "disk "+d[2].Id, "n3:/disk3 (d0030000) has been unavailable for longer than --rebuild-after and still holds 1 extent group of 1 volume")
	if slices.ContainsFunc(status, func(c *metapb.Condition) bool { return c.Object == "disk "+d[3].Id }) {
		t.Errorf("an empty disk of a node that is down is named: %v", status)
	}
	// The server was only partitioned, not restarted, so it does not register again.
	if _, err := w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n3", Disks: []*metapb.Disk{d[2]}}); err != nil {
		t.Fatal(err)
	}
	if w.lost(d[2]) {
		t.Error("it is back, and lost still")
	}
}

// Unused volumes get a primary while their data migrates, a limited number at a time.
func TestEntrust(t *testing.T) {
	w, d, look := rebuilding(t, 4)
	const volumes = grantsAtOnce + 3
	for i := range volumes {
		v := w.createReplicated(fmt.Sprint("v", i), 3)
		w.serve(v.Id, "n3", d[:3]...).commit(d[:3]...)
	}
	w.clock.pass(time.Minute)
	w.beat(d[0], d[1], d[3])
	moved := func() (n int) {
		for i := range volumes {
			if g := w.volume(fmt.Sprint("v", i)).Grant; g.Node != "n3" {
				n++
			}
		}
		return n
	}
	look()
	if n := moved(); n != 0 {
		t.Errorf("%d volumes have another primary, and nothing is to be moved", n)
	}
	w.drain(&metapb.DrainRequest{Node: "n3"})
	for _, want := range []int{grantsAtOnce, volumes, volumes} {
		look()
		if n := moved(); n != want {
			t.Errorf("%d volumes have another primary, not %d", n, want)
		}
	}
}
