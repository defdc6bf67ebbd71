package service

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const clockStep = 5 * time.Second

// lagging is a cluster with a --rebuild-after of a minute. Its volumes have their primary on n1, and a
// replica on n3 that is out.
type lagging struct {
	*world
	disks   []*metapb.Disk
	ids     []string
	volumes []*primary
	term    uint64
	failure string // of n3's disk
}

func newLagging(t *testing.T, nodes, volumes int) *lagging {
	t.Helper()
	w, d, _ := rebuilding(t, nodes)
	state, _ := w.node.Leadership()
	l := &lagging{world: w, disks: d, term: state.Term}
	for i := range volumes {
		v := w.createReplicated(fmt.Sprint("v", i), 3)
		p := w.serve(v.Id, "n1", d[:3]...)
		p.commit(d[:3]...)
		wantError(t, p.markOut(d[2], false), nil)
		l.ids, l.volumes = append(l.ids, v.Id), append(l.volumes, p)
	}
	return l
}

// step lets clockStep pass. The primary reports the bytes left for the first volumes.
func (l *lagging) step(left ...int64) {
	l.clock.pass(clockStep)
	for i, d := range l.disks {
		in := &metapb.ReportDisksRequest{Node: fmt.Sprint("n", i+1), Disks: []*metapb.Disk{d}}
		for k, n := range left {
			in.MissingReplicas = append(in.MissingReplicas, &metapb.MissingReplica{VolumeId: l.ids[k], DiskId: l.disks[2].Id, Left: n})
		}
		if i == 2 {
			in.Errors = map[string]*metapb.DiskErrors{d.Id: {Failure: l.failure}}
		}
		testkit.Must(l.ReportDisks(l.t.Context(), in))
	}
	l.service.leader.Rebuilder.Round(l.t.Context(), l.term)
}

// rebuilds runs the planner, and reports whether it replaces the first volume's replica.
func (l *lagging) rebuilds() bool {
	testkit.Must(l.service.leader.PlanRound())
	m := l.service.store.view().Move(query.ID(l.ids[0]))
	return m.GetReason() == metapb.Move_REBUILD && m.GetFromDisk() == l.disks[2].Id
}

// untilRebuild returns the time until the rebuild starts, or 0 if that takes over ten minutes.
func (l *lagging) untilRebuild(left func(step int64) []int64) time.Duration {
	for step := range int64(10 * time.Minute / clockStep) {
		if l.step(left(step)...); l.rebuilds() {
			return time.Duration(step) * clockStep
		}
	}
	return 0
}

func (l *lagging) catchUp() {
	l.volumes[0].refresh()
	l.volumes[0].must(&metapb.ProposeRequest_MarkIn{MarkIn: &metapb.MarkIn{Replica: l.volumes[0].replica(l.disks[2])}})
}

func stuck(int64) []int64 { return []int64{0} }

func TestRebuildClock(t *testing.T) {
	t.Parallel()
	type left = []int64
	for name, tc := range map[string]struct {
		left func(step int64) left
		want time.Duration
	}{
		"no resync starts":                {stuck, time.Minute},
		"a resync stands still":           {func(int64) left { return left{gib} }, time.Minute},
		"it stops after two minutes":      {func(s int64) left { return left{gib - min(s, 24)} }, 3 * time.Minute},
		"it is slow":                      {func(s int64) left { return left{gib - s/10} }, 0},
		"it waits for another":            {func(s int64) left { return left{gib, gib - s} }, 0},
		"it fails beside another":         {func(s int64) left { return left{0, gib - s} }, time.Minute},
		"it restarts twice":               {func(s int64) left { return left{gib - s%40} }, 0},
		"it keeps restarting":             {func(s int64) left { return left{gib - s%3} }, time.Minute},
		"it keeps failing late":           {func(s int64) left { return left{gib - s%24} }, 6 * time.Minute},
		"it fails ever later":             {func(s int64) left { return left{(s/4 + 1) * 100 * (3 - s%4)} }, time.Minute},
		"it gains between pauses":         {func(s int64) left { return left{s % 2 * (gib - s)} }, 0},
		"it loses a little at pauses":     {func(s int64) left { return left{gib - s - 2*(s%4)} }, 0},
		"it gains nothing between pauses": {func(s int64) left { return left{s % 2 * gib} }, time.Minute},
		"the primary is older":            {func(int64) left { return nil }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			l := newLagging(t, 4, 2)
			if got := l.untilRebuild(tc.left); got != tc.want || l.lost(l.disks[2]) {
				t.Errorf("the rebuild starts after %v, want %v; the disk is lost: %t", got, tc.want, l.lost(l.disks[2]))
			}
		})
	}
}

func TestMaintenancePostponesTheRebuildOfAReplica(t *testing.T) {
	t.Parallel()
	l := newLagging(t, 4, 1)
	testkit.Check(t, l.maintain("n3", 3*time.Minute+clockStep))
	if got := l.untilRebuild(stuck); got != 3*time.Minute {
		t.Errorf("the rebuild starts after %v", got)
	}
	testkit.Check(t, l.maintain("", time.Hour))
	if l.step(0); !l.rebuilds() {
		t.Error("a maintenance has cancelled a rebuild")
	}
}

// A server that returns after a long time gets the time to resync, although it was down.
func TestReplicaIsNotTimedWhileItsServerIsDown(t *testing.T) {
	t.Parallel()
	l := newLagging(t, 4, 1)
	testkit.Check(t, l.maintain("n3", time.Hour))
	all := l.disks
	l.disks = []*metapb.Disk{all[0], all[1]}
	for range 30 {
		l.clock.pass(clockStep)
		testkit.Must(l.ReportDisks(t.Context(), &metapb.ReportDisksRequest{
			Node: "n1", MissingReplicas: []*metapb.MissingReplica{{VolumeId: l.ids[0], DiskId: all[2].Id}},
		}))
		l.beat(all[1], all[3])
		l.service.leader.Rebuilder.Round(t.Context(), l.term)
	}
	l.disks = all
	l.step(0)
	testkit.Check(t, l.maintain("n3", 0))
	if got := l.untilRebuild(stuck); got < 45*time.Second || l.lost(all[2]) {
		t.Errorf("the rebuild starts after %v; the disk is lost: %t", got, l.lost(all[2]))
	}
}

func TestNewLeaderContinuesTheRebuildOfAReplica(t *testing.T) {
	t.Parallel()
	l := newLagging(t, 4, 1)
	l.untilRebuild(stuck)
	nodes, view := l.service.leader.Nodes, l.service.store.view()
	nodes.BeginTerm(view, l.term+1)
	l.service.leader.Rebuilder.Round(t.Context(), l.term+1)
	nodes.BeginTerm(view, l.term) // the only term that the test's Raft node has
	if l.beat(l.disks...); !l.rebuilds() {
		t.Fatal("the rebuild is cancelled before the new leader's first look at the clocks")
	}
	for _, left := range []int64{0, gib, gib - 1} {
		if l.step(left); !l.rebuilds() {
			t.Fatalf("the rebuild is cancelled with %d bytes left", left)
		}
	}
	l.catchUp()
	if l.rebuilds() {
		t.Error("a replica that is in sync again is rebuilt")
	}
}

func TestStatusOfAReplicaThatDoesNotCatchUp(t *testing.T) {
	t.Parallel()
	const eio = "read head.idx: input/output error"
	for name, tc := range map[string]struct {
		nodes         int
		failure, kind string
		words         []string
	}{
		"a failing disk":         {4, eio, "DiskFailing", []string{eio, "Rebuilding the replicas"}},
		"one without a spare":    {3, eio, "DiskFailing", []string{eio, "gabion disk replace", "add a node or a disk"}},
		"another cause":          {4, "", "Rebuild", []string{"have not caught up", "Rebuilding the replicas"}},
		"another, with no spare": {3, "", "Rebuild", []string{"have not caught up", "add a node or a disk"}},
	} {
		t.Run(name, func(t *testing.T) {
			l := newLagging(t, tc.nodes, 1)
			l.failure = tc.failure
			if l.step(0); tc.failure != "" && tc.nodes == 4 {
				tells(t, l.wantCauses("DiskFailing 1/0")[0], 60, "disk "+l.disks[2].Id, eio, "before rebuilding")
			}
			if started := l.untilRebuild(stuck) > 0; started != (tc.nodes == 4) || l.lost(l.disks[2]) {
				t.Errorf("a rebuild has started: %t; the disk is lost: %t", started, l.lost(l.disks[2]))
			}
			tells(t, l.wantCauses(tc.kind + " 1/0")[0], 0, append(tc.words, "disk "+l.disks[2].Id)...)
			l.catchUp()
			l.failure = ""
			l.step()
			l.rebuilds()
			l.wantCauses()
		})
	}
}

// Each reopening would otherwise end the rebuild.
func TestDiskThatKeepsFailingStaysLost(t *testing.T) {
	t.Parallel()
	l := newLagging(t, 4, 1)
	l.failure = "it clicks"
	d := l.disks[2]
	for step := range 60 {
		if d.State = metapb.Disk_FAILED; step%3 == 2 {
			d.State = metapb.Disk_ONLINE
		}
		if l.step(0); step > 30 && (!l.lost(d) || !l.rebuilds()) {
			t.Fatalf("in step %d it is lost: %t", step, l.lost(d))
		}
		l.status() // checks that every condition has a cause
	}
	l.failure = ""
	if l.step(0); l.lost(d) {
		t.Error("it works, and is lost still")
	}
}

// A dead sector ends the disk's instance whenever a cleanup retries it. The replica catches up in between.
func TestBriefFailuresOfAFailingDiskAddUp(t *testing.T) {
	t.Parallel()
	for failure, want := range map[string]bool{"it clicks": true, "": false} {
		l := newLagging(t, 4, 1)
		l.catchUp()
		l.failure = failure
		d := l.disks[2]
		for step := range 20 * time.Minute / clockStep {
			if d.State = metapb.Disk_ONLINE; step%12 < 2 {
				d.State = metapb.Disk_FAILED
			}
			l.step()
		}
		if l.lost(d) != want {
			t.Errorf("with the verdict %q, the disk is lost: %t", failure, l.lost(d))
		}
	}
}
