package leader

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (l *idleLeader) volume(i int) *metapb.Volume {
	return l.Fleet.View().Volume(statetest.VolumeID(i))
}

func (l *idleLeader) elapse(d time.Duration) {
	l.now = l.now.Add(d)
	l.beat()
}

// cloneOf starts the clone with a number.
func (l *idleLeader) cloneOf(source, i int) {
	c := &metapb.CreateVolume{Id: statetest.VolumeID(i).String(), Name: fmt.Sprint("v", i), Source: l.volume(source).Id, Policy: l.volume(source).Policy}
	l.Commit(&metapb.Command{Time: l.now.UnixNano(), Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
}

func TestAbandonedCloneRules(t *testing.T) {
	const midway, never = abandonedAfter / 2, 3 * abandonedAfter
	request := func(l *idleLeader, c *CloneCollector) { c.Requested(l.volume(20).Id) }
	for name, row := range map[string]struct {
		age     time.Duration // when the leader first sees it
		midway  func(*idleLeader, *CloneCollector)
		deleted time.Duration // of rounds
	}{
		"abandoned":            {0, nil, abandonedAfter},
		"old when first seen":  {abandonedAfter, nil, never},
		"requested again":      {abandonedAfter - 1, request, midway + abandonedAfter},
		"a new term":           {0, func(l *idleLeader, _ *CloneCollector) { l.term++ }, midway + abandonedAfter},
		"the leader is frozen": {0, func(l *idleLeader, _ *CloneCollector) { l.now = l.now.Add(never) }, abandonedAfter - MaintainEvery},
	} {
		l := newLeaderOf(t, 1)
		l.cloneOf(0, 20)
		l.now = l.now.Add(row.age)
		c, passed := &CloneCollector{Env: l.Env}, time.Duration(0)
		c.Propose = func(ctx context.Context, command *metapb.Command) (metadata.Result, error) {
			if command.GetDeleteVolume().Version != l.volume(20).Version {
				t.Errorf("%s: {%v} would also delete a clone that has just finished", name, command)
			}
			return l.commit(ctx, command)
		}
		for ; passed < never; passed, l.now = passed+MaintainEvery, l.now.Add(MaintainEvery) {
			if passed == midway && row.midway != nil {
				row.midway(l, c)
			}
			if c.Round(t.Context(), l.term); l.volume(20) == nil {
				break
			}
		}
		if passed != row.deleted {
			t.Errorf("%s: the clone lasted %v, want %v", name, passed, row.deleted)
		}
	}
}

// The node has been gone and silent for one round less than goneAfter. Of its disks, n1 has data on
// one, and n5 on none.
func TestGoneNodeRules(t *testing.T) {
	defaultOf := func(replicas uint32) func(*idleLeader) {
		return func(l *idleLeader) { l.Fleet.View().Cluster().DefaultReplicas = replicas }
	}
	for name, row := range map[string]struct {
		node   string
		change func(*idleLeader)
		want   string
	}{
		"it is empty":             {"n5", func(*idleLeader) {}, "remove"},
		"it has data":             {"n1", func(*idleLeader) {}, "rebuild 1"},
		"its data is rebuilding":  {"n1", func(l *idleLeader) { query.Disk(l.Fleet.View(), l.Reports[1].Disks[0].Id).Lost = true }, ""},
		"it is too early":         {"n5", func(l *idleLeader) { l.now = l.now.Add(-1) }, ""},
		"it has returned":         {"n5", func(l *idleLeader) { l.silent = "" }, ""},
		"the leader is new":       {"n5", func(l *idleLeader) { l.term++ }, ""},
		"its first round is late": {"n5", func(l *idleLeader) { l.term++; l.beat(); l.elapse(time.Hour) }, ""},
		"the others just suffice": {"n5", defaultOf(9), "remove"},
		"new volumes need it":     {"n5", defaultOf(10), ""},
		"it never had disks":      {"diskless", defaultOf(11), "remove"},
	} {
		l := newLeaderOf(t, 1)
		l.AddNode("diskless")
		got := ""
		d := &Departures{Env: l.Env, Rebuilds: row.want != "remove", Remove: func(context.Context, string) error { got += "remove"; return block.ErrIO }}
		d.Propose = func(_ context.Context, c *metapb.Command) (metadata.Result, error) {
			got += fmt.Sprint("rebuild ", len(c.GetMarkDisks().Disks))
			return metadata.Result{}, block.ErrIO
		}
		testkit.Check(t, d.Round(t.Context(), l.term))
		l.silent, l.Fleet.View().Node(row.node).Departure = row.node, &metapb.Departure{Stage: metapb.Departure_GONE}
		l.elapse(time.Hour)
		for range goneAfter / MaintainEvery {
			testkit.Check(t, d.Round(t.Context(), l.term))
			l.elapse(MaintainEvery)
		}
		row.change(l)
		l.beat()
		if err := d.Round(t.Context(), l.term); got != row.want || (err != nil) != (got != "") {
			t.Errorf("%s: got %q, want %q; error %v", name, got, row.want, err)
		}
	}
}

func TestGoneNodesAreTimedAnewInEachTerm(t *testing.T) {
	var down stopwatches
	now := time.Unix(1e9, 0)
	for round, step := range []struct{ term, rounds uint64 }{{1, 0}, {1, 1}, {1, 2}, {2, 0}, {2, 1}} {
		down.beginRound(step.term, now.Add(time.Duration(round)*MaintainEvery))
		if got := down.elapsed("n1"); got != time.Duration(step.rounds)*MaintainEvery {
			t.Errorf("round %d: the node has been down for %v", round, got)
		}
	}
}

func TestGoneNodeIsNotKeptForADeletedVolume(t *testing.T) {
	f := statetest.NewFleet(t, 3, 5, time.Unix(1e9, 0))
	f.View().Cluster().DefaultReplicas = 2
	for i := range 4 {
		f.View().Volume(statetest.VolumeID(i)).Policy = &metapb.Policy{Replicas: 2}
	}
	needed := !dispensable(f.View(), "n0")
	f.Commit(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: statetest.VolumeID(4).String(), PurgeAt: 2e18}}})
	if !needed || !dispensable(f.View(), "n0") {
		t.Errorf("the deletion of the only volume with three replicas changes nothing; the node was needed: %t", needed)
	}
}
