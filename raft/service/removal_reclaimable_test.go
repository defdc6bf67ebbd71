package service

import (
	"fmt"
	"math"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/redundancy"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func deleted(name string) func(*removalCase) {
	return func(c *removalCase) {
		in := &metapb.DeleteVolume{Id: c.service.store.view().VolumeByName(name).GetId(), PurgeAt: math.MaxInt64}
		testkit.Must(c.service.store.propose(c.t.Context(), &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: in}}))
	}
}

func leftFree(bytes int64, nodes ...int) func(*removalCase) {
	return func(c *removalCase) {
		for _, n := range nodes {
			c.disks[n-1].Available = bytes
			c.beat(c.disks[n-1])
		}
	}
}

// settled lets the leader plan until it trusts the sizes that it has.
func settled(c *removalCase) {
	testkit.Must(c.service.leader.PlanRound())
	c.clock.pass(leader.ReportsSettle)
	c.beat(c.disks...)
}

func drainLast(c *removalCase) { c.drain(&metapb.DrainRequest{Node: "n3"}) }

func TestRemovalRulesForDeletedVolumes(t *testing.T) {
	type changes = removalChanges
	const done, purge = "<nil>", ".*gabion volume purge"
	node := func(c *removalCase) string {
		return fmt.Sprint(errorOf(c.service.RemoveNode(c.t.Context(), &metapb.RemoveNodeRequest{Name: "n3"})))
	}
	disk := func(c *removalCase) string {
		return fmt.Sprint(errorOf(c.service.RemoveDisk(c.t.Context(), &metapb.RemoveDiskRequest{Disk: c.disks[2].Id})))
	}
	swap := func(c *removalCase) string { _, outcome := c.retire(nil); return outcome }
	down, full, live := onlyUp(1, 2), leftFree(gib, 1, 2), volumeOn(3, &metapb.Policy{})
	for name, row := range map[string]struct {
		replicas int
		changes  changes
		remove   func(*removalCase) string
		outcome  string
		left     int // replicas of the deleted volume
	}{
		"node, surplus replica":         {3, changes{down}, node, "node drain" + purge, 3},
		"node, drained without a spare": {3, changes{down, drainLast}, node, done, 2},
		"node, the other one is down":   {2, changes{onlyUp(1), drainLast}, node, purge, 2},
		"node, last copy":               {1, changes{down}, node, purge, 1},
		"node, drained too late":        {1, changes{down, drainLast}, node, purge, 1},
		"node, still up":                {1, nil, node, "stop its server", 1},
		"node, with a live volume":      {1, changes{live, down}, node, `data of volume "single":`, 1},
		"disk, surplus replica":         {3, nil, disk, "--wait" + purge, 3},
		"disk, drained without a spare": {3, changes{drainLast}, disk, done, 2},
		"disk, the replica can move":    {2, changes{drainLast}, disk, "--wait", 2},
		"disk, last copy":               {1, nil, disk, "--wait" + purge, 1},
		"disk, failed":                  {1, changes{failedDisk(3)}, disk, "bring a replica back; if the deleted", 1},
		"disk, both have failed":        {2, changes{failedDisk(2), failedDisk(3)}, disk, purge, 2},
		"disk, the last copy can move":  {1, changes{drainLast}, disk, "--wait", 1},
		"disk, it cannot move":          {1, changes{full, drainLast}, disk, done, 0},
		"disk, the leader is new":       {1, changes{full, drainLast, newLeader}, disk, "--wait", 1},
		"disk, its target restarts":     {1, changes{leftFree(gib, 1), drainLast, onlyUp(1, 3)}, disk, "--wait", 1},
		"disk, a full node restarts":    {1, changes{full, drainLast, onlyUp(1, 3)}, disk, done, 0},
		"disk, with a live volume":      {3, changes{live}, disk, `data of volume "single":`, 3},
		"swap, the last copy can move":  {1, changes{drainLast}, swap, "moves 1", 1},
		"swap, it cannot move":          {1, changes{full, drainLast}, swap, "removed", 0},
		"swap, its target restarts":     {1, changes{leftFree(gib, 1), drainLast, onlyUp(1, 3)}, swap, "waits", 1},
		"swap, failed":                  {1, changes{failedDisk(3)}, swap, "refused" + purge, 1},
		"swap, with a live volume":      {1, changes{live, failedDisk(3)}, swap, "refused.*single", 1},
	} {
		t.Run(name, func(t *testing.T) {
			c := newRemovalCase(t, row.replicas, append(changes{settled, deleted("v")}, row.changes...)...)
			outcome, left := row.remove(c), 0
			v := c.service.store.view()
			for vol := range v.Deleted() {
				left += len(v.Replicas(query.ID(vol.GetId())))
			}
			if !regexp.MustCompile(row.outcome).MatchString(outcome) || left != row.left {
				t.Errorf("got %q with %d replicas left, want %q with %d", outcome, left, row.outcome, row.left)
			}
		})
	}
}

func TestRemovalRulesSuggestNoOtherPurge(t *testing.T) {
	later := func(c *removalCase) { c.clock.pass(time.Second) }
	c := newRemovalCase(t, 1, volumeOn(1, &metapb.Policy{}), deleted("single"), later)
	id := c.service.store.view().VolumeByName("v").Id
	deleted("v")(c)
	if _, err := c.service.RemoveDisk(t.Context(), &metapb.RemoveDiskRequest{Disk: c.disks[2].Id}); !strings.Contains(fmt.Sprint(err), "purge "+id) {
		t.Errorf("got %v", err)
	}
}

// The replica of v on n3 has no other place. The deleted volume waits for n1, but to leave n2.
func TestSwapRulesIgnoreWhatOtherDisksAwait(t *testing.T) {
	c := newRemovalCase(t, 3, volumeOn(2, &metapb.Policy{}), settled, deleted("single"), onlyUp(2, 3))
	mark := &metapb.MarkDisks{Disks: ids(c.disks[1:]...), Mark: metapb.MarkDisks_DRAINED}
	testkit.Must(c.service.store.propose(t.Context(), &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: mark}}))
	v := c.service.store.view()
	if plan, _ := c.service.leader.Mover.CurrentPlan(v); !slices.ContainsFunc(plan.Blocked, func(p planner.Problem) bool { return p.Awaits }) {
		t.Fatalf("nothing waits: %+v", plan.Blocked)
	}
	w := testkit.Must(c.service.newSwap(t.Context(), &metapb.SwapDiskRequest{Disk: c.disks[2].Id}))
	if progress, err := w.evacuate(t.Context(), v, redundancy.Risk{}); progress != nil || err != nil {
		t.Errorf("got %v, %v", progress, err)
	}
}

func TestStatusCountsOnlyLiveData(t *testing.T) {
	type changes = removalChanges
	single, stopping := volumeOn(3, &metapb.Policy{}), departing("n3", metapb.Departure_STOPPING)
	tight, noPlace := leftFree(19*gib/2, 3), leftFree(10*gib+1, 1, 2)
	for name, row := range map[string]struct {
		replicas int
		changes  changes
		causes   []string
	}{
		"a replica is out":         {3, changes{replicaOut(2), deleted("v")}, nil},
		"its node is down":         {1, changes{deleted("v"), onlyUp(1, 2)}, []string{"NodeDown 0/0"}},
		"live data fills a disk":   {0, changes{tight, single}, []string{"DiskNearlyFull 1/0"}},
		"deleted data fills it":    {0, changes{tight, single, deleted("single")}, nil},
		"a vacate proceeds":        {0, changes{single, stopping}, nil},
		"a vacate is blocked":      {0, changes{single, noPlace, stopping}, []string{"Drain 1/0"}},
		"its obstacle was deleted": {0, changes{single, noPlace, stopping, deleted("single")}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			c := newRemovalCase(t, row.replicas, row.changes...)
			c.wantCauses(row.causes...)
			for _, n := range testkit.Must(c.ListNodes(t.Context(), &metapb.ListNodesRequest{})).Nodes {
				if n.Outdated > 0 {
					t.Errorf("node %s is not ready", n.Name)
				}
			}
		})
	}
}

func TestDeadNodeIsDrainedDespiteDeletedVolumes(t *testing.T) {
	c := newRemovalCase(t, 1, deleted("v"), onlyUp(1, 2))
	if disks := c.drain(&metapb.DrainRequest{Node: "n3"}); disks[0].ExtentGroups != 0 {
		t.Errorf("the drain waits: %v", disks)
	}
}

func TestGoneNodeIsRemovedDespiteDeletedVolumes(t *testing.T) {
	c := newRemovalCase(t, 3, deleted("v"), departing("n3", metapb.Departure_GONE), onlyUp(1, 2))
	departures := c.service.leader.Departures
	for i := range 40 {
		if departures.Rebuilds = i > 35; i == 35 && c.service.store.view().Node("n3") == nil {
			t.Fatal("the node is removed although rebuilds are off")
		}
		c.clock.pass(time.Second)
		c.beat(c.disks[:2]...)
		testkit.Check(t, departures.Round(t.Context(), 1))
		testkit.Must(c.service.leader.PlanRound())
		testkit.Check(t, c.service.leader.Reclaimer.Round(t.Context(), 1))
	}
	if c.service.store.view().Node("n3") != nil {
		t.Error("the node stays")
	}
}

func TestCheckStopRulesForDeletedVolumes(t *testing.T) {
	type changes = removalChanges
	cordoned := func(c *removalCase) {
		for _, node := range []string{"n1", "n2"} {
			testkit.Must(c.service.store.propose(c.t.Context(), &metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: &metapb.CordonNode{Name: node, Cordoned: true}}}))
		}
	}
	for name, row := range map[string]struct {
		replicas int
		changes  changes
		waits    string
	}{
		"it has other replicas":  {3, nil, ""},
		"one of them is out":     {3, changes{replicaOut(2)}, "see `gabion rebalance`"},
		"its last copy moves":    {1, nil, "see `gabion rebalance`"},
		"the room is cordoned":   {1, changes{cordoned}, "undo the cordon"},
		"no other disk has room": {1, changes{leftFree(gib, 1, 2)}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			c := newRemovalCase(t, row.replicas, slices.Concat(changes{settled}, row.changes, changes{deleted("v"), departing("n3", metapb.Departure_STOPPING)})...)
			got := testkit.Must(c.CheckStop(t.Context(), &metapb.CheckStopRequest{Node: "n3"})).Obstacle
			if (got == "") != (row.waits == "") || !strings.Contains(got, row.waits) {
				t.Errorf("the obstacle is %q, want one with %q", got, row.waits)
			}
		})
	}
}

// These waits can last until the retention period ends.
func TestWaitForADeletedVolumeOffersItsPurge(t *testing.T) {
	impaired := func(c *removalCase) {
		c.disks[1].Impairment = metapb.Disk_HUNG
		c.service.leader.Nodes.Heard(c.service.store.view(), "n2", c.disks[1:2])
	}
	for name, row := range map[string]struct {
		replicas int
		changes  removalChanges
		cause    string
	}{
		"another replica is down": {2, removalChanges{leftFree(gib, 1), drainLast, onlyUp(1, 3)}, "replica on node n2"},
		"the target is impaired":  {1, removalChanges{leftFree(gib, 1), drainLast, impaired}, "add disks to node n1"},
	} {
		t.Run(name, func(t *testing.T) {
			c := newRemovalCase(t, row.replicas, slices.Concat(removalChanges{settled, deleted("v")}, row.changes)...)
			vol := slices.Collect(c.service.store.view().Deleted())[0]
			departing("n3", metapb.Departure_STOPPING)(c)
			_, swap := c.retire(&metapb.SwapProgress{})
			stop := testkit.Must(c.CheckStop(t.Context(), &metapb.CheckStopRequest{Node: "n3"})).Obstacle
			want := regexp.MustCompile(vol.Name + " cannot move[^\"]*" + row.cause + "[^\"]*`gabion volume purge " + vol.Id + "`")
			for where, got := range map[string]string{"causes": fmt.Sprint(testkit.Must(c.GetStatus(t.Context(), &metapb.GetStatusRequest{})).Causes), "stop": stop, "swap": swap} {
				if !want.MatchString(got) || strings.Count(stop, "volume purge") != 1 {
					t.Errorf("%s: got %s", where, got)
				}
			}
		})
	}
}
