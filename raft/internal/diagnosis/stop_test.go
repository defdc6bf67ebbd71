package diagnosis

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// stopCase is a check of node n0. Volume v0 has replicas on n0, n1 and n2, and the voters are n0, n3
// and n4.
type stopCase struct {
	*statetest.Fleet
	plan          leader.Plan
	quorum        Quorum
	node          *metapb.Node
	stopped, mute []string
	returns       bool
	elected       time.Duration // how long ago
}

func (c *stopCase) disk(node int) *metapb.Disk { return c.Reports[node].Disks[0] }

func (c *stopCase) markOut(node int) {
	c.Fenced(0, &metapb.FencedCommand{Kind: &metapb.FencedCommand_MarkOut{MarkOut: &metapb.MarkOut{DiskId: c.disk(node).Id}}})
}

func (c *stopCase) departs(stage metapb.Departure_Stage, from int, reason metapb.Move_Reason) {
	c.node.Departure = &metapb.Departure{Stage: stage}
	c.plan.Queued = []planner.Work{{From: c.disk(from).Id, Reason: reason}}
}

func (c *stopCase) wantReplicas(n uint32) {
	change := &metapb.SetPolicy{VolumeId: statetest.VolumeID(0).String(), Changes: &metapb.Policy{Replicas: n}}
	c.Commit(&metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: change}})
}

func (c *stopCase) permit(node string, kubernetes bool) {
	d := &metapb.Departure{Stage: metapb.Departure_STOPPING, Kubernetes: kubernetes}
	c.Commit(&metapb.Command{Kind: &metapb.Command_SetDeparture{SetDeparture: &metapb.SetDepartureRequest{Node: node, Departure: d}}})
	permit := &metapb.PermitStop{Node: node, Process: c.View().Node(node).Process, Departure: d, Counted: Permitted(c.View(), node)}
	c.Commit(&metapb.Command{Kind: &metapb.Command_PermitStop{PermitStop: permit}})
}

func (c *stopCase) delete(volume int) {
	for _, a := range c.View().Attachments(statetest.VolumeID(volume)) {
		c.Commit(&metapb.Command{Kind: &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{VolumeId: a.VolumeId, AttachmentId: a.Id}}})
		c.Fenced(volume, &metapb.FencedCommand{Kind: &metapb.FencedCommand_ConfirmDetach{ConfirmDetach: &metapb.ConfirmDetach{AttachmentId: a.Id}}})
	}
	c.Commit(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: statetest.VolumeID(volume).String(), PurgeAt: 1 << 62}}})
}

func (c *stopCase) addDeleted() block.VolumeID {
	id := statetest.VolumeID(1)
	create := &metapb.CreateVolume{Id: id.String(), Name: "deleted", Size: 1 << 30, Policy: c.View().Volume(statetest.VolumeID(0)).Policy}
	c.Commit(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: create}})
	c.delete(1)
	return id
}

// deletedWith deletes v0, whose last replica is on n0, and gives it the planner's problems.
func (c *stopCase) deletedWith(problems ...planner.Problem) {
	c.markOut(1)
	c.markOut(2)
	c.delete(0)
	c.plan.ByVolume = map[block.VolumeID][]planner.Problem{statetest.VolumeID(0): problems}
}

func (c *stopCase) stuck(node int, reason metapb.Move_Reason) planner.Problem {
	return planner.Problem{Disk: c.disk(node).Id, Reason: reason, Blocked: true}
}

func (c *stopCase) single() { c.markOut(1); c.markOut(2); c.wantReplicas(1) }

// obstacle returns the obstacle, and the awaited node in brackets.
func (c *stopCase) obstacle() string {
	now := time.Unix(1e9, 0)
	nodes := liveness.NewTracker("n4", time.Minute, func() time.Time { return now })
	nodes.BeginTerm(c.View(), 1)
	for _, r := range c.Reports {
		if c.elected > 0 {
			nodes.Heard(c.View(), r.Node, r.Disks)
		}
	}
	now = now.Add(c.elected)
	for _, r := range c.Reports {
		if !slices.Contains(c.mute, r.Node) {
			nodes.Heard(c.View(), r.Node, r.Disks)
		}
	}
	in := &Input{View: c.View(), Nodes: nodes.Snapshot(), Plan: &c.plan}
	obstacle, awaits := in.StopObstacle(Stop{c.node, c.returns, c.stopped}, c.quorum)
	if awaits != "" {
		obstacle += " [" + awaits + "]"
	}
	return obstacle
}

func TestStopObstacle(t *testing.T) {
	const (
		last    = "it has the last usable replica of volume v0"
		second  = "another replica of volume v0 is missing or out of sync; see `gabion status`"
		vote    = "the metadata quorum needs its vote; see `gabion status`"
		leaving = "it is leaving the cluster and still has replicas"
		moving  = "; the data is moving to other nodes: see `gabion rebalance`"
		advice  = ". If the node will return with its disks, run `gabion maintenance start n0"
		deleted = "too few other nodes have the deleted volume v0 yet: "
		purge   = "; if the deleted volume is not needed, run `gabion volume purge b0000000-0000-0000-0000-000000000000`" + advice + " --wait`"
		first   = " has the permission to stop first"

		stops, leaves, drain = metapb.Departure_STOPPING, metapb.Departure_LEAVING, metapb.Move_DRAIN
	)
	for name, row := range map[string]struct {
		change func(*stopCase)
		want   string
	}{
		"all is well": {func(*stopCase) {}, ""},

		"another replica is down":        {func(c *stopCase) { c.mute = []string{"n1"} }, second},
		"another replica is unconfirmed": {func(c *stopCase) { c.mute, c.elected = []string{"n1"}, 0 }, second},
		"another replica is stopped":     {func(c *stopCase) { c.stopped = []string{"n1"} }, second},
		"another replica is out":         {func(c *stopCase) { c.markOut(1) }, second},
		"another disk has failed":        {func(c *stopCase) { c.disk(1).State = metapb.Disk_FAILED }, second},
		"another disk hangs":             {func(c *stopCase) { c.disk(1).Impairment = metapb.Disk_HUNG }, second},
		"another disk is unreachable":    {func(c *stopCase) { c.disk(1).Impairment = metapb.Disk_UNREACHABLE }, second},
		"another disk is lost": {func(c *stopCase) {
			mark := &metapb.MarkDisks{Disks: []string{c.disk(1).Id}, Mark: metapb.MarkDisks_LOST}
			c.Commit(&metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: mark}})
		}, second},
		"another replica is rolled back": {func(c *stopCase) { c.View().ReplicaRecords(statetest.VolumeID(0))[1].RolledBack = true }, second},
		"a surplus replica is out":       {func(c *stopCase) { c.markOut(1); c.wantReplicas(2) }, ""},
		"its own replica is out":         {func(c *stopCase) { c.markOut(0); c.markOut(1) }, ""},

		"both others are stopped": {func(c *stopCase) { c.stopped = []string{"n1", "n2"} }, last},
		"other data cannot move": {func(c *stopCase) {
			c.stopped, c.plan.Blocked = []string{"n1", "n2"}, []planner.Problem{{Remedy: "Wait."}}
		}, last},
		"all three are down":              {func(c *stopCase) { c.mute = []string{"n0", "n1", "n2"} }, last + advice + " --wait`"},
		"the volume is deleted":           {func(c *stopCase) { c.stopped = []string{"n1", "n2"}; c.delete(0) }, deleted + "see `gabion rebalance`" + purge},
		"a deleted one lacks a replica":   {func(c *stopCase) { c.markOut(1); c.delete(0) }, deleted + "see `gabion rebalance`" + purge},
		"a deleted one is intact":         {func(c *stopCase) { c.delete(0) }, ""},
		"a deleted one has no room":       {func(c *stopCase) { c.deletedWith(c.stuck(0, drain)) }, ""},
		"its plan is older than the stop": {func(c *stopCase) { c.deletedWith(planner.Problem{Blocked: true, Reason: metapb.Move_POLICY}) }, deleted + "see `gabion rebalance`" + purge},
		"it is stuck on another node":     {func(c *stopCase) { c.deletedWith(c.stuck(1, drain)) }, deleted + "see `gabion rebalance`" + purge},
		"it is stuck for its policy":      {func(c *stopCase) { c.deletedWith(c.stuck(0, metapb.Move_POLICY)) }, deleted + "see `gabion rebalance`" + purge},
		"a deleted one awaits a node": {func(c *stopCase) {
			c.deletedWith(planner.Problem{Blocked: true}, planner.Problem{Blocked: true, Awaits: true, Remedy: "Start n3."})
		}, deleted + "Start n3" + purge},
		"that is its only problem":            {func(c *stopCase) { c.deletedWith(planner.Problem{Blocked: true, Awaits: true, Remedy: "Start n3."}) }, deleted + "Start n3" + purge},
		"a deleted one, and moves are paused": {func(c *stopCase) { c.deletedWith(); c.pause() }, deleted + strings.TrimSuffix(remedy.MovesPaused, ".") + purge},
		"a deleted one is stuck with two replicas": {func(c *stopCase) {
			c.markOut(1)
			c.delete(0)
			c.plan.ByVolume = map[block.VolumeID][]planner.Problem{statetest.VolumeID(0): {c.stuck(1, drain)}}
		}, ""},
		"a backup's snapshot lacks a replica": {func(c *stopCase) {
			c.AddClone(0, 7, true)
			c.View().Volume(statetest.VolumeID(7)).Released = true
			c.View().ReplicaRecords(statetest.VolumeID(7))[1].State = metapb.Replica_OUT
		}, ""},
		"a deleted one, and the node returns": {func(c *stopCase) { c.deletedWith(); c.returns = true }, ""},
		"only a deleted one cannot move": {func(c *stopCase) {
			c.stopped = []string{"n1", "n2"}
			c.plan.Blocked = []planner.Problem{{Volume: c.addDeleted(), Disk: c.disk(0).Id, Reason: drain, Remedy: "Add a node."}}
		}, last},
		"the only wanted replica": {(*stopCase).single, last + advice + " --wait`"},
		"the last one is moving":  {func(c *stopCase) { c.markOut(1); c.markOut(2); c.departs(stops, 0, drain) }, last + moving},
		"the last one cannot move": {func(c *stopCase) {
			c.stopped = []string{"n1", "n2"}
			c.plan.Blocked = []planner.Problem{{Disk: c.disk(0).Id, Reason: drain, Remedy: "Add a node."}}
		}, last + ". Add a node"},

		"another voter is down":        {func(c *stopCase) { c.mute = []string{"n3"} }, vote},
		"another voter is unconfirmed": {func(c *stopCase) { c.mute, c.elected = []string{"n3"}, 0 }, vote},
		"another voter is stopped":     {func(c *stopCase) { c.stopped = []string{"n3"} }, vote},
		"another voter cannot append":  {func(c *stopCase) { c.quorum.Electors[3].Alive = false }, vote},
		"another is being promoted":    {func(c *stopCase) { c.quorum.Electors[3].Voter = false }, vote},
		"a fourth is being promoted":   {func(c *stopCase) { c.quorum.Voting = append(c.quorum.Voting, "n1") }, vote},
		"another is being demoted":     {func(c *stopCase) { c.quorum.Voting = []string{"n0", "n4"} }, vote},
		"it is being demoted":          {func(c *stopCase) { c.quorum.Voting = []string{"n3", "n4"} }, ""},
		"it has no vote":               {func(c *stopCase) { c.node.Name, c.stopped = "n1", []string{"n3", "n4"} }, ""},

		"it returns":                           {func(c *stopCase) { c.returns = true }, ""},
		"it returns to a one-replica volume":   {func(c *stopCase) { c.single(); c.returns = true }, ""},
		"it returns to the last of three":      {func(c *stopCase) { c.returns, c.stopped = true, []string{"n1", "n2"} }, last},
		"it returns, and a replica is down":    {func(c *stopCase) { c.returns, c.mute = true, []string{"n1"} }, second},
		"it returns, and a voter is down":      {func(c *stopCase) { c.returns, c.mute = true, []string{"n3"} }, vote},
		"it returns, and is down already":      {func(c *stopCase) { c.returns, c.mute = true, []string{"n0", "n1"} }, ""},
		"Kubernetes drains a one-replica node": {func(c *stopCase) { c.single(); c.node.Departure = &metapb.Departure{Stage: stops, Kubernetes: true} }, last + advice + "`"},
		"a one-replica node leaves":            {func(c *stopCase) { c.single(); c.departs(leaves, 1, drain) }, last},

		"it has a permit, and so has another": {func(c *stopCase) { c.permit("n0", true); c.permit("n1", true) }, "node n1" + first + " [n1]"},
		"it has a permit":                     {func(c *stopCase) { c.permit("n0", false) }, ""},
		"another replica has a permit":        {func(c *stopCase) { c.permit("n1", true) }, "node n1" + first + " [n1]"},
		"another voter has a permit":          {func(c *stopCase) { c.permit("n3", false) }, "node n3" + first + "; if it will not, run `gabion node vacate n3 --undo` [n3]"},
		"a permitted replica is down":         {func(c *stopCase) { c.permit("n1", true); c.mute = []string{"n1"} }, second},
		"an unrelated node has a permit":      {func(c *stopCase) { c.node.Name = "n1"; c.permit("n3", true) }, ""},
		"of two permitted, one is down": {func(c *stopCase) {
			c.markOut(1)
			c.wantReplicas(2)
			c.permit("n1", true)
			c.permit("n3", true)
			c.mute = []string{"n1"}
		}, "node n3" + first + " [n3]"},

		"it leaves":                   {func(c *stopCase) { c.departs(leaves, 0, drain) }, leaving + moving},
		"it only stops":               {func(c *stopCase) { c.departs(stops, 0, drain) }, ""},
		"it leaves, and is down":      {func(c *stopCase) { c.departs(leaves, 0, drain); c.mute = []string{"n0"} }, ""},
		"it leaves, and others drain": {func(c *stopCase) { c.departs(leaves, 1, drain) }, ""},
		"it leaves, without a drain":  {func(c *stopCase) { c.departs(leaves, 0, metapb.Move_RELIEF) }, ""},
		"it leaves, without a place for its data": {func(c *stopCase) {
			c.departs(leaves, 1, drain)
			c.plan.Blocked = []planner.Problem{{Disk: c.disk(0).Id, Reason: drain}}
		}, ""},
		"it leaves, and moves are paused": {func(c *stopCase) { c.departs(leaves, 0, drain); c.pause() },
			leaving + "; moves are paused: run `gabion rebalance resume`"},
		"it has left, and moves are paused": {func(c *stopCase) { c.departs(leaves, 1, drain); c.pause() }, ""},
	} {
		c := &stopCase{Fleet: statetest.NewFleet(t, 5, 1, time.Unix(1e9, 0)), node: &metapb.Node{Name: "n0"}, elected: time.Hour}
		c.quorum.Voting = []string{"n0", "n3", "n4"}
		for _, r := range c.Reports {
			c.quorum.Electors = append(c.quorum.Electors, consensus.Elector{Name: r.Node, Alive: true, Voter: slices.Contains(c.quorum.Voting, r.Node)})
		}
		row.change(c)
		if got := c.obstacle(); got != row.want {
			t.Errorf("%s: the obstacle is %q, want %q", name, got, row.want)
		}
	}
}

func TestStopObstacleOfASoleServer(t *testing.T) {
	const vote = "the metadata quorum needs its vote; see `gabion status`"
	for _, row := range []struct {
		returns bool
		want    string
	}{
		{true, ""},
		{false, vote + ". If the node will return with its disks, run `gabion maintenance start n0 --wait`"},
	} {
		state := statetest.New(t)
		state.AddNode("n0")
		nodes := liveness.NewTracker("n0", time.Minute, time.Now)
		nodes.BeginTerm(state.View(), 1)
		nodes.Heard(state.View(), "n0", nil)
		in := &Input{View: state.View(), Nodes: nodes.Snapshot(), Plan: &leader.Plan{}}
		q := Quorum{Voting: []string{"n0"}, Electors: []consensus.Elector{{Name: "n0", Alive: true, Voter: true}}}
		if got, _ := in.StopObstacle(Stop{Node: state.View().Node("n0"), Returns: row.returns}, q); got != row.want {
			t.Errorf("%+v: the obstacle is %q", row, got)
		}
	}
}

func (c *stopCase) pause() {
	c.Commit(&metapb.Command{Kind: &metapb.Command_SetRebalance{SetRebalance: &metapb.SetRebalance{Paused: new(true)}}})
}
