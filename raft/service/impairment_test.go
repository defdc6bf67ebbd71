package service

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/leader"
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
		testkit.Must(w.ReportDisks(w.t.Context(), in))
	}
}

func TestImpairedDisksAreLostUntilTheyRecover(t *testing.T) {
	t.Parallel()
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
			w, d, look := rebuilding(t, 4)
			w.serve(w.createReplicated("v", 3).Id, "n2", d[:3]...).commit(d[:3]...)
			for range 12 {
				w.beatWith(d, tc.impairments...)
				look()
				w.clock.pass(2 * leader.MaintainEvery)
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
	t.Parallel()
	w, d, _ := rebuilding(t, 3)
	w.beatWith(d, metapb.Disk_HUNG)
	standings := testkit.Must(w.ListNodes(t.Context(), &metapb.ListNodesRequest{})).GetStandings()
	if standings["n1"].GetProblem() == "" || standings["n2"].GetProblem() != "" {
		t.Errorf("only n1 must have a problem: %v", standings)
	}
}

func TestIntermittentlyHungDiskIsLost(t *testing.T) {
	t.Parallel()
	w, d, look := rebuilding(t, 4)
	w.serve(w.createReplicated("v", 3).Id, "n2", d[:3]...).commit(d[:3]...)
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
		w.clock.pass(2 * leader.MaintainEvery)
	}
}

// A volume leaves a hung disk only for a better one.
func TestResignationAvoidsImpairedDisks(t *testing.T) {
	t.Parallel()
	w, d, _ := rebuilding(t, 3)
	v := w.createReplicated("v", 3)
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

// Probes fail while a server is frozen or restarts. That is no verdict on its port.
func TestSilentNodeHasNoUnreachablePort(t *testing.T) {
	t.Parallel()
	for _, silent := range []bool{false, true} {
		w, d, _ := rebuilding(t, 3)
		for range 5 {
			for witness, other := range map[string]string{"n1": "n2", "n2": "n1"} {
				testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: witness, ReplicaPorts: map[string]bool{other: true, "n3": false}}))
			}
			if got := w.service.leader.Nodes.PortUnreachable("n3"); got && silent {
				t.Fatal("the port of a silent node is unreachable")
			}
			if w.clock.pass(2 * time.Second); !silent {
				w.beat(d[2])
			}
		}
		if !silent && !w.service.leader.Nodes.PortUnreachable("n3") {
			t.Error("the blocked port is not found")
		}
	}
}

func TestStartedNodeSettlesWhileVolumesAreAttached(t *testing.T) {
	t.Parallel()
	w, _, _ := rebuilding(t, 3)
	left := func() time.Duration {
		return time.Duration(testkit.Must(w.ListNodes(t.Context(), &metapb.ListNodesRequest{})).GetStandings()["n2"].GetSettlesIn())
	}
	if got := left(); got != 0 {
		t.Errorf("without attachments: %v", got)
	}
	w.createReplicated("v", 3)
	w.attach("v", "n1")
	w.clock.pass(5 * time.Second)
	if got := left(); got <= 0 || got > 10*time.Second {
		t.Errorf("5 s after its start: %v", got)
	}
	w.clock.pass(10 * time.Second)
	if got := left(); got != 0 {
		t.Errorf("15 s after its start: %v", got)
	}
}
