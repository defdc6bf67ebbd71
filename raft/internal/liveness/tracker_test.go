package liveness

import (
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// A leader considers no node lost before it starts receiving heartbeats in its term.
func TestNobodyIsLostBeforeTheLeaderListens(t *testing.T) {
	state, d, now := statetest.New(t), statetest.Disk(1), time.Unix(1e9, 0)
	state.AddNode("n1", d)
	v, n := state.View(), NewTracker("n1", time.Second, func() time.Time { return now })
	if n.ObservedUnavailable(v, d.Id, 7) {
		t.Error("lost before anybody listened")
	}
	n.BeginTerm(v, 7)
	now = now.Add(time.Second)
	if !n.ObservedUnavailable(v, d.Id, 7) || n.ObservedUnavailable(v, d.Id, 8) {
		t.Error("what was heard in one term counts in another")
	}
}

func TestFlapping(t *testing.T) {
	for _, tc := range []struct {
		returns     int
		every, hold time.Duration
	}{
		{1, time.Second, 0}, {3, time.Second, 0}, {4, 2 * time.Second, 15 * time.Second},
		{5, 12 * time.Second, 24 * time.Second}, {9, time.Minute, time.Minute}, {9, 2 * time.Minute, 0},
	} {
		var i interruptions
		now := time.Unix(1e9, 0)
		for range tc.returns {
			now = now.Add(tc.every)
			i.add(now)
		}
		if i.flapping(now.Add(max(tc.hold-time.Second, 0))) != (tc.hold > 0) || i.flapping(now.Add(tc.hold)) {
			t.Errorf("%d returns, one every %v, do not count as flapping for exactly %v", tc.returns, tc.every, tc.hold)
		}
	}
}

func TestReplicaPortVerdicts(t *testing.T) {
	for _, tc := range []struct {
		name, nodes string
		blocked     string // pairs of witness and target
		want        string
	}{
		{"a blocked port", "abc", "ac bc", "c"},
		{"a server that is cut off both ways", "abc", "ac bc ca cb", "c"},
		{"a server that reaches nothing", "abcd", "ab ac ad", ""},
		{"two servers that reach nothing", "abc", "ab ac ba bc", ""},
		{"one path", "abc", "ab ba", ""},
		{"two servers", "ab", "ab", ""},
		{"equal halves", "abcd", "ac ad bc bd ca cb da db", ""},
		{"a minority", "abcde", "ad ae bd be cd ce da db dc ea eb ec", "de"},
	} {
		began := time.Unix(1e9, 0)
		p := replicaPorts{reports: map[string]map[string]time.Time{}}
		for witness := range strings.SplitSeq(tc.nodes, "") {
			p.reports[witness] = map[string]time.Time{}
			for target := range strings.SplitSeq(tc.nodes, "") {
				if strings.Contains(tc.blocked, witness+target) {
					p.reports[witness][target] = began
				} else if target != witness {
					p.reports[witness][target] = time.Time{}
				}
			}
		}
		if p.decide(began.Add(portFailsAfter - time.Second)); len(p.unreachable) > 0 {
			t.Errorf("%s: a premature verdict: %v", tc.name, p.unreachable)
		}
		p.decide(began.Add(portFailsAfter))
		if got := strings.Join(slices.Sorted(maps.Keys(p.unreachable)), ""); got != tc.want {
			t.Errorf("%s: unreachable: %q, want %q", tc.name, got, tc.want)
		}
	}
}

func TestLeaderNoticesThatNoHeartbeatArrives(t *testing.T) {
	now := time.Unix(1e9, 0)
	heard := func(ago int) nodeRecord {
		return nodeRecord{seen: now.Add(-time.Duration(ago) * time.Second), heard: true}
	}
	never := func(term int) nodeRecord { return nodeRecord{seen: now.Add(-time.Duration(term) * time.Second)} }
	for name, tc := range map[string]struct {
		records map[string]nodeRecord
		want    bool
	}{
		"it is alone":              {map[string]nodeRecord{"leader": heard(60)}, false},
		"one node reaches it":      {map[string]nodeRecord{"leader": heard(0), "a": heard(5), "b": heard(60)}, false},
		"it hears only itself":     {map[string]nodeRecord{"leader": heard(0), "a": heard(6), "b": never(7)}, true},
		"the others may yet start": {map[string]nodeRecord{"leader": heard(0), "a": never(19), "b": never(19)}, false},
		"none has ever reached it": {map[string]nodeRecord{"leader": heard(0), "a": never(20), "b": never(20)}, true},
	} {
		n := NewTracker("leader", 10*time.Second, func() time.Time { return now })
		n.term, n.records = 1, tc.records
		if got := n.AllSilent(1); got != tc.want {
			t.Errorf("%s: got %v", name, got)
		}
		if n.AllSilent(2) {
			t.Errorf("%s: the observations of an earlier term count", name)
		}
	}
}

func TestSnapshotDoesNotChange(t *testing.T) {
	state, now := statetest.New(t), time.Unix(1e9, 0)
	state.AddNode("n1")
	v, tracker := state.View(), NewTracker("n1", time.Second, func() time.Time { return now })
	tracker.Heard(v, "n1", nil)
	snapshot := tracker.Snapshot()
	tracker.Report(v, &metapb.ReportDisksRequest{Node: "n1", Conditions: []*metapb.Condition{{Object: "node n1"}}})
	now = now.Add(time.Minute)
	if tracker.ProbeFailed("n1", now); tracker.Up("n1") || !snapshot.Up("n1") || snapshot.Conditions(v) != nil {
		t.Errorf("the node is up: %t; in the snapshot: %t, with %v", tracker.Up("n1"), snapshot.Up("n1"), snapshot.Conditions(v))
	}
}
