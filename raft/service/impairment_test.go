package service

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// beatWith sends the heartbeats of nodes n1, n2 and so on, with the impairments of their disks.
func (w *world) beatWith(disks []*metapb.Disk, impairments ...metapb.Disk_Impairment) {
	w.t.Helper()
	for i, d := range disks {
		in := &metapb.ReportDisksRequest{Node: fmt.Sprint("n", i+1), Disks: []*metapb.Disk{d}}
		if i < len(impairments) {
			in.Impairments = map[string]metapb.Disk_Impairment{d.Id: impairments[i]}
		}
		must(w.ReportDisks(w.t.Context(), in))
	}
}

func TestImpairedDisksAreLostUntilTheyRecover(t *testing.T) {
	const hung, slow = metapb.Disk_HUNG, metapb.Disk_SLOW
	for name, tc := range map[string]struct {
		impairments []metapb.Disk_Impairment
		lost        bool
	}{
		"hung":                       {[]metapb.Disk_Impairment{hung}, true},
		"slow":                       {[]metapb.Disk_Impairment{slow}, true},
		"an overloaded cluster":      {[]metapb.Disk_Impairment{slow, slow, slow}, false},
		"a verdict that is not ours": {[]metapb.Disk_Impairment{metapb.Disk_FLAPPING}, false},
	} {
		t.Run(name, func(t *testing.T) {
			w, d, look := cared(t, 4)
			w.serve(w.createCopies("v", 3).Id, "n2", d[:3]...).commit(d[:3]...)
			for range 12 {
				w.beatWith(d, tc.impairments...)
				look()
				w.clock.pass(2 * careEvery)
			}
			if w.beatWith(d, tc.impairments...); w.lost(d[0]) != tc.lost || w.lost(d[3]) {
				t.Errorf("the impaired disk is lost: %t; the healthy one: %t", w.lost(d[0]), w.lost(d[3]))
			}
			w.status() // checks that every condition has a cause
			if w.beatWith(d); w.lost(d[0]) || len(w.status()) > 0 {
				t.Errorf("after the recovery: lost: %t; %v", w.lost(d[0]), w.status())
			}
		})
	}
}

func TestNodeWithAHungDiskIsNotReady(t *testing.T) {
	w, d, _ := cared(t, 3)
	w.beatWith(d, metapb.Disk_HUNG)
	standings := must(w.ListNodes(t.Context(), &metapb.ListNodesRequest{})).GetStandings()
	if standings["n1"].GetProblem() == "" || standings["n2"].GetProblem() != "" {
		t.Errorf("only n1 must have a problem: %v", standings)
	}
}

func TestIntermittentlyHungDiskIsLost(t *testing.T) {
	w, d, look := cared(t, 4)
	w.serve(w.createCopies("v", 3).Id, "n2", d[:3]...).commit(d[:3]...)
	for round := 0; !w.lost(d[0]); round++ {
		if round == 60 {
			t.Fatal("a disk that hangs most of the time was never replaced")
		}
		if round%4 == 3 {
			w.beatWith(d)
		} else {
			w.beatWith(d, metapb.Disk_HUNG)
		}
		look()
		w.clock.pass(2 * careEvery)
	}
}

// A volume leaves a hung disk only for a better one.
func TestResignationAvoidsImpairedDisks(t *testing.T) {
	w, d, _ := cared(t, 3)
	v := w.createCopies("v", 3)
	w.serve(v.Id, "n1", d...).commit(d...)
	giveUp := func() (string, error) {
		r, err := w.Resign(t.Context(), &metapb.ResignRequest{VolumeId: v.Id, Generation: w.volume("v").GetGrant().GetGeneration()})
		return r.GetNode(), err
	}
	w.beatWith(d, metapb.Disk_HUNG, metapb.Disk_HUNG, metapb.Disk_HUNG)
	if to, err := giveUp(); err == nil {
		t.Fatalf("all disks hang, and it went to %s", to)
	}
	w.beatWith(d, metapb.Disk_HUNG, metapb.Disk_HUNG, metapb.Disk_SLOW)
	if to, err := giveUp(); to != "n3" {
		t.Fatalf("it went to %q instead of the slow disk: %v", to, err)
	}
	w.beatWith(d, metapb.Disk_SLOW, metapb.Disk_HUNG, metapb.Disk_SLOW)
	if to, err := giveUp(); err == nil {
		t.Fatalf("it left a slow disk for %s", to)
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

// Probes fail while a server is frozen or restarts. That is no verdict on its port.
func TestSilentNodeHasNoUnreachablePort(t *testing.T) {
	for _, silent := range []bool{false, true} {
		w, d, _ := cared(t, 3)
		for range 5 {
			for witness, other := range map[string]string{"n1": "n2", "n2": "n1"} {
				must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: witness, ReplicaPorts: map[string]bool{other: true, "n3": false}}))
			}
			if got := w.service.nodes.portUnreachable("n3"); got && silent {
				t.Fatal("the port of a silent node is unreachable")
			}
			if w.clock.pass(2 * time.Second); !silent {
				w.beat(d[2])
			}
		}
		if !silent && !w.service.nodes.portUnreachable("n3") {
			t.Error("the blocked port is not found")
		}
	}
}
