package service

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/redundancy"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// removalCase has the nodes n1 to n3, and a volume on the disks of the last ones. The rules concern
// n3 and its disk.
type removalCase struct {
	*world
	disks   []*metapb.Disk
	primary *primary
}

func newRemovalCase(t *testing.T, replicas int, changes ...func(*removalCase)) *removalCase {
	t.Parallel()
	c := new(removalCase)
	if c.world, c.disks = clusterOf(t, 3); replicas > 0 {
		on := c.disks[3-replicas:]
		c.primary = c.serve(c.createReplicated("v", uint32(replicas)).Id, "n3", on...)
		c.primary.commit(on...)
	}
	for _, change := range changes {
		change(c)
	}
	return c
}

type removalChanges = []func(*removalCase)

func onlyUp(nodes ...int) func(*removalCase) {
	return func(c *removalCase) {
		c.clock.pass(time.Minute)
		for _, n := range nodes {
			c.beat(c.disks[n-1])
		}
	}
}

func failedDisk(n int) func(*removalCase) {
	return func(c *removalCase) { c.disks[n-1].State = metapb.Disk_FAILED; c.beat(c.disks[n-1]) }
}

func replicaOut(n int) func(*removalCase) {
	return func(c *removalCase) { testkit.Check(c.t, c.primary.markOut(c.disks[n-1], true)) }
}

func departing(node string, stage metapb.Departure_Stage) func(*removalCase) {
	return func(c *removalCase) {
		testkit.Must(c.SetDeparture(c.t.Context(), &metapb.SetDepartureRequest{Node: node, Departure: &metapb.Departure{Stage: stage}}))
	}
}

func newLeader(c *removalCase) {
	c.restart()
	c.status() // waits for the election
}

func TestCheckStopRules(t *testing.T) {
	for name, row := range map[string]struct {
		changes removalChanges
		request *metapb.CheckStopRequest
		want    string
	}{
		"it can stop":          {nil, &metapb.CheckStopRequest{Node: "n3"}, `"", <nil>`},
		"the other is stopped": {nil, &metapb.CheckStopRequest{Node: "n3", Stopped: []string{"n2"}}, "last usable replica"},
		"the leader is new":    {removalChanges{newLeader}, &metapb.CheckStopRequest{Node: "n3"}, "last usable replica"},
		"it leaves":            {removalChanges{departing("n3", metapb.Departure_LEAVING), (*removalCase).plan}, &metapb.CheckStopRequest{Node: "n3"}, "still has replicas"},
		"the only voter":       {nil, &metapb.CheckStopRequest{Node: "n1"}, "needs its vote"},
		"an unknown node":      {nil, &metapb.CheckStopRequest{Node: "n9"}, "not found"},
	} {
		t.Run(name, func(t *testing.T) {
			r, err := newRemovalCase(t, 2, row.changes...).CheckStop(t.Context(), row.request)
			if got := fmt.Sprintf("%q, %v", r.GetObstacle(), err); !strings.Contains(got, row.want) {
				t.Errorf("got %s, want %s", got, row.want)
			}
		})
	}
}

func TestRemoveNodeRules(t *testing.T) {
	down := removalChanges{onlyUp(1, 2)}
	for name, row := range map[string]struct {
		replicas      int
		changes       removalChanges
		node, refusal string
	}{
		"it is down and empty":  {0, down, "n3", ""},
		"it is unknown":         {0, nil, "n9", ""},
		"it has no name":        {0, nil, "", "invalid"},
		"it is up":              {0, nil, "n3", "stop its server first"},
		"the leader is new":     {0, removalChanges{newLeader}, "n3", "does not know yet"},
		"it has data":           {2, down, "n3", "gabion node drain"},
		"its data has no place": {3, down, "n3", "add a node with a disk first"},
	} {
		t.Run(name, func(t *testing.T) {
			c := newRemovalCase(t, row.replicas, row.changes...)
			r, err := c.service.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: row.node})
			gone := c.service.store.view().Node("n3") == nil
			if (r != nil) != (row.refusal == "") || !strings.Contains(fmt.Sprint(err), row.refusal) || gone != (err == nil && row.node == "n3") {
				t.Errorf("got %v, want %q; n3 is gone: %t", err, row.refusal, gone)
			}
		})
	}
}

func TestRemoveDiskRules(t *testing.T) {
	removed := func(c *removalCase) { testkit.Check(c.t, c.service.commitRemoval(c.t.Context(), c.disks[2].Id, false)) }
	for name, row := range map[string]struct {
		changes removalChanges
		disk    int
		want    error
	}{
		"the other replica is up":   {removalChanges{failedDisk(3)}, 3, nil},
		"the other replica is down": {removalChanges{failedDisk(3), onlyUp(1, 3)}, 3, block.ErrInUse},
		"it is removed already":     {removalChanges{failedDisk(3), removed, onlyUp(1)}, 3, nil},
		"only other disks matter":   {removalChanges{onlyUp(1)}, 1, nil},
	} {
		t.Run(name, func(t *testing.T) {
			c := newRemovalCase(t, 2, row.changes...)
			if err := c.service.mayRemoveDisk(c.service.store.view(), c.disks[row.disk-1].Id); !errors.Is(err, row.want) {
				t.Errorf("got %v, want %v", err, row.want)
			}
		})
	}
}

// retire makes one step of the swap of n3's disk, and describes the outcome.
func (c *removalCase) retire(previous *metapb.SwapProgress) (*metapb.SwapProgress, string) {
	id := c.disks[2].Id
	progress, err := testkit.Must(c.service.newSwap(c.t.Context(), &metapb.SwapDiskRequest{Disk: id, Previous: previous})).retire(c.t.Context())
	switch {
	case query.Disk(c.service.store.view(), id).GetRemoved():
		return nil, "removed"
	case err != nil:
		return nil, "refused: " + err.Error()
	case progress.Stage != metapb.SwapProgress_MOVING:
		return progress, "is at the stage " + progress.Stage.String()
	case progress.Waiting != "":
		return progress, "waits: " + progress.Waiting
	}
	return progress, fmt.Sprint("moves ", progress.Moves)
}

func TestSwapRules(t *testing.T) {
	const started, second, noRoom = "moves 0", ".*second replica", ".*no other disk has room"
	type changes = removalChanges
	paused := func(c *removalCase) { c.pause(true) }
	others := func(change func(*removalCase, *metapb.Disk)) changes {
		return changes{func(c *removalCase) { change(c, c.disks[0]); change(c, c.disks[1]) }}
	}
	full := others(func(c *removalCase, d *metapb.Disk) { d.Available = d.Capacity / 10; c.beat(d) })
	drained := others(func(c *removalCase, d *metapb.Disk) { c.drain(&metapb.DrainRequest{Node: c.nodeOf(d)}) })
	cordoned := others(func(c *removalCase, d *metapb.Disk) {
		testkit.Must(c.service.store.propose(c.t.Context(), &metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: &metapb.CordonNode{Name: c.nodeOf(d), Cordoned: true}}}))
	})
	tight := others(func(c *removalCase, d *metapb.Disk) { d.Available = d.Capacity/10 + gib/4; c.beat(d) })
	single, confined := volumeOn(3, &metapb.Policy{}), volumeOn(3, &metapb.Policy{Access: metapb.Policy_SAME_RACK, Spread: metapb.Policy_NODE})
	cutOff := func(c *removalCase) {
		c.disks[2].Impairment = metapb.Disk_UNREACHABLE
		c.service.leader.Nodes.Heard(c.service.store.view(), "n3", c.disks[2:])
	}
	stopping := departing("n2", metapb.Departure_STOPPING)
	for name, row := range map[string]struct {
		replicas  int
		before    changes
		first     string
		meanwhile changes
		then      string
	}{
		"it is empty":                        {0, nil, "removed", nil, ""},
		"its data can move":                  {2, nil, started, nil, "moves 1"},
		"its data has no other place":        {3, nil, started, nil, "removed"},
		"the same, with moves paused":        {3, changes{paused}, started, nil, "removed"},
		"moves are paused":                   {2, changes{paused}, started, nil, "waits.*paused"},
		"another replica is down":            {3, changes{onlyUp(1, 3)}, "refused" + second, nil, ""},
		"another replica goes down":          {3, nil, started, changes{onlyUp(1, 3)}, "waits" + second},
		"the other replica is out":           {2, changes{replicaOut(2)}, "refused" + second, nil, ""},
		"another node is about to stop":      {3, changes{stopping}, "refused" + second, nil, ""},
		"it has the only replica":            {1, nil, started, nil, "moves 1"},
		"only replica, moves are paused":     {1, changes{paused}, "refused.*paused", nil, ""},
		"only replica, others are full":      {1, full, "refused" + noRoom, nil, ""},
		"only replica, others fill up":       {1, nil, started, full, "waits" + noRoom},
		"only replica, others are down":      {1, changes{onlyUp(3)}, "refused" + noRoom, nil, ""},
		"only replica, others drain":         {1, drained, "refused" + noRoom, nil, ""},
		"only replica, others are cordoned":  {1, cordoned, "refused" + noRoom, nil, ""},
		"only replica, of a rare type":       {0, changes{volumeOn(3, &metapb.Policy{DiskType: "nvme"})}, "refused" + noRoom, nil, ""},
		"only replica, too large":            {0, append(tight, single), "refused" + noRoom, nil, ""},
		"only replica, room shrinks":         {0, changes{single}, started, tight, "moves 1"},
		"only replica, confined to its rack": {3, changes{confined}, started, nil, "waits.*single cannot move"},
		"one volume moves, another cannot":   {2, changes{func(c *removalCase) { c.fill("wide", 1, c.disks...) }}, started, nil, "moves 1"},
		"it is unconfirmed":                  {2, changes{newLeader, func(c *removalCase) { c.beat(c.disks[:2]...) }}, started, nil, "moves"},
		"it is unreachable":                  {2, changes{cutOff}, "removed", nil, ""},
		"it has failed":                      {2, changes{failedDisk(3)}, "removed", nil, ""},
		"failed, the other is to stop":       {2, changes{failedDisk(3), stopping}, "removed", nil, ""},
		"failed, the other is unconfirmed":   {2, changes{newLeader, failedDisk(3)}, "refused.*last in-sync", nil, ""},
		"failed and out, the other is down":  {2, changes{replicaOut(3), failedDisk(3), onlyUp(1, 3)}, "refused.*no reachable", nil, ""},
	} {
		t.Run(name, func(t *testing.T) {
			c := newRemovalCase(t, row.replicas, row.before...)
			progress, got := c.retire(nil)
			for _, change := range row.meanwhile {
				change(c)
			}
			then := ""
			if progress != nil {
				c.plan()
				_, then = c.retire(progress)
			}
			if !regexp.MustCompile("^" + row.first + ".*\n" + row.then).MatchString(got + "\n" + then) {
				t.Errorf("got %q and %q, want %q and %q", got, then, row.first, row.then)
			}
		})
	}
}

func (c *removalCase) nodeOf(d *metapb.Disk) string {
	return query.Disk(c.service.store.view(), d.Id).GetNode()
}

// The plan shows moves off n2 and a move that is stuck there, but predates the drain of n3.
func TestSwapRulesWithAStalePlan(t *testing.T) {
	c := newRemovalCase(t, 3, volumeOn(2, &metapb.Policy{}))
	mark := &metapb.MarkDisks{Disks: []string{c.disks[1].Id}, Mark: metapb.MarkDisks_DRAINED}
	testkit.Must(c.service.store.propose(t.Context(), &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: mark}}))
	c.expectWaitForAPlan()
}

// The plan's only problem is that n3 shares a rack while a third rack is down.
func TestSwapRulesWithAPolicyProblem(t *testing.T) {
	t.Parallel()
	c := &removalCase{world: newWorld(t), disks: []*metapb.Disk{disk(1, 100*gib), disk(2, 100*gib), disk(3, 100*gib)}}
	c.beat(disk(4, 100*gib))
	c.clock.pass(time.Minute)
	c.beat(c.disks[:2]...)
	c.registerIn("r2", "n3", c.disks[2])
	c.serve(c.createReplicated("v", 3).Id, "n1", c.disks...).commit(c.disks...)
	c.expectWaitForAPlan()
}

func (c *removalCase) expectWaitForAPlan() {
	w := testkit.Must(c.service.newSwap(c.t.Context(), &metapb.SwapDiskRequest{Disk: c.disks[2].Id}))
	w.old = proto.CloneOf(w.old)
	w.old.Drained = true
	if progress, err := w.retire(c.t.Context()); progress == nil || progress.Moves > 0 {
		c.t.Errorf("got %v, %v", progress, err)
	}
}

// volumeOn adds a volume with one replica, whose image has 1 GiB.
func volumeOn(n int, policy *metapb.Policy) func(*removalCase) {
	return func(c *removalCase) {
		d, in := c.disks[n-1], &metapb.CreateVolumeRequest{Name: "single", Size: gib, Policy: policy, Racks: []string{fmt.Sprint("r", n)}}
		assign := &metapb.SetDiskType{DiskId: d.Id, Type: policy.DiskType}
		testkit.Must(c.service.store.propose(c.t.Context(), &metapb.Command{Kind: &metapb.Command_SetDiskType{SetDiskType: assign}}))
		id := testkit.Must(c.CreateVolume(c.t.Context(), in)).Id
		c.serve(id, c.nodeOf(d), d).commit(d)
		testkit.Must(c.ReportDisks(c.t.Context(), &metapb.ReportDisksRequest{
			Node: c.nodeOf(d), Disks: []*metapb.Disk{d}, UsageVersion: 1, Contents: []*metapb.DiskContent{{DiskId: d.Id, Used: map[string]int64{id: gib}}},
		}))
	}
}

func TestCheckStopRulesBeforeTheFirstPlan(t *testing.T) {
	c := newRemovalCase(t, 0, departing("n3", metapb.Departure_LEAVING))
	for i := range 201 { // too many to plan for each call
		c.create(fmt.Sprint("v", i), 1<<20)
	}
	c.service.stop() // ends the rounds of planning
	c.service.wait.Wait()
	c.service.leader.Mover = leader.NewMover(c.service.leader.Env)
	for node, waits := range map[string]bool{"n2": false, "n3": true} {
		if r, err := c.service.CheckStop(t.Context(), &metapb.CheckStopRequest{Node: node}); err != nil || (r.Obstacle != "") != waits {
			t.Errorf("%s: got %v, %v", node, r, err)
		}
	}
}

func TestRemovalRulesWithoutAQuorum(t *testing.T) {
	c := newRemovalCase(t, 2, onlyUp(2, 3))
	w := testkit.Must(c.service.newSwap(t.Context(), &metapb.SwapDiskRequest{Disk: c.disks[2].Id}))
	c.stop()
	defer c.start()
	for call, err := range map[string]error{
		"CheckStop":  errorOf(c.service.CheckStop(t.Context(), &metapb.CheckStopRequest{Node: "n3"})),
		"PermitStop": errorOf(c.service.PermitStop(t.Context(), &metapb.PermitStopRequest{Node: "n3", Withdraw: true})),
		"RemoveNode": errorOf(c.service.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: "n1"})),
		"evacuate":   errorOf(w.evacuate(t.Context(), c.service.store.view(), redundancy.Risk{})),
	} {
		if err == nil {
			t.Errorf("%s succeeds", call)
		}
	}
}
