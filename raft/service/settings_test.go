package service

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (w *world) maintain(node string, period time.Duration) error {
	return errorOf(w.SetMaintenance(w.t.Context(), &metapb.SetMaintenanceRequest{Node: node, Duration: int64(period)}))
}

func TestMaintenancePostponesRebuilds(t *testing.T) {
	t.Parallel()
	w, d, look := rebuilding(t, 5)
	w.fill("v", 1, d[:3]...)
	pass := func(minutes int) {
		for range 10 * minutes {
			w.clock.pass(6 * time.Second)
			w.beat(d[0], d[1], d[4])
			look()
		}
	}
	wantLost := func(n3, n4 bool) {
		t.Helper()
		if w.lost(d[2]) != n3 || w.lost(d[3]) != n4 {
			t.Fatalf("lost: n3 %t, n4 %t", w.lost(d[2]), w.lost(d[3]))
		}
	}
	wantRefusal(t, w.maintain("n9", time.Hour), block.ErrNotFound, "no node")
	wantRefusal(t, w.maintain("", 8*day), block.ErrInvalid, "up to 7d")
	wantRefusal(t, w.maintain("", -1), block.ErrInvalid, "up to 7d")
	testkit.Check(t, errors.Join(w.maintain("", time.Hour), w.maintain("n3", 4*time.Minute)))
	w.registerIn("r3", "n3", d[2], disk(9, gib)) // a registration keeps the maintenance
	var snapshot bytes.Buffer
	testkit.Check(t, w.service.store.machine.Snapshot()(&snapshot))
	if v := testkit.Must(metadata.Decode(&snapshot)); query.MaintenanceLeft(v, "n4", w.clock.Now()) != time.Hour {
		t.Errorf("a snapshot has the settings %v", v.Settings())
	}
	pass(2)
	wantLost(false, false)

	testkit.Check(t, w.maintain("", 0))
	pass(1)
	wantLost(false, true)
	causes := w.wantCauses("NodeDown 1/0", "NodeDown 0/0", "Maintenance 0/0")
	tells(t, causes[0], 60, "node n3", "a maintenance postpones")
	tells(t, causes[2], 0, "another 1m0s", "`gabion maintenance end n3`")

	pass(1)
	wantLost(true, true)
	if until := w.service.store.view().Node("n3").GetMaintenanceUntil(); until != 0 {
		t.Errorf("the expired maintenance is still recorded, until %d", until)
	}
}

func (w *world) reportSettings(node string, s *metapb.ServerSettings) {
	testkit.Must(w.ReportDisks(w.t.Context(), &metapb.ReportDisksRequest{Node: node, Settings: s}))
}

func TestDefaultReplicasChange(t *testing.T) {
	t.Parallel()
	w, _, _ := rebuilding(t, 3)
	w.create("old", gib)
	w.createReplicated("explicit", 2)
	for i, step := range []struct {
		node       string
		flag, want uint32
	}{{"n2", 3, 1}, {"n1", 1, 1}, {"n3", 0, 1}, {"n2", 3, 1}, {"n1", 3, 3}, {"n1", 0, 3}, {"n3", 2, 3}} {
		w.reportSettings(step.node, &metapb.ServerSettings{DefaultReplicas: step.flag})
		if got := w.create(fmt.Sprint("v", i), gib).GetPolicy().GetReplicas(); got != step.want {
			t.Fatalf("step %d: a new volume has %d replicas, want %d", i, got, step.want)
		}
	}
	tells(t, w.wantCauses("SettingIgnored 0/0")[0], 0, "node n3", "--default-replicas 2", "default is 3")
	if got := w.create("old", gib).GetPolicy().GetReplicas(); got != 1 {
		t.Errorf("a repeated call returns %d replicas", got)
	}
	for name, policy := range map[string]*metapb.Policy{"explicit": nil, "old": {Replicas: 3}} {
		_, err := w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: name, Size: gib, Policy: policy})
		wantRefusal(t, err, block.ErrExists, "instead of 3")
	}
}

func TestOverruledFlagsAreReported(t *testing.T) {
	t.Parallel()
	w, _, _ := rebuilding(t, 2)
	w.reportSettings("n1", &metapb.ServerSettings{})
	for flag, s := range map[string]*metapb.ServerSettings{
		"--overcommit-limit 2":  {Overcommit: 2},
		"--rebuild-after 1m0s":  {RebuildAfter: int64(time.Minute)},
		"--locality-after 1m0s": {LocalityAfter: int64(time.Minute)},
		"--scrub-interval 1d":   {ScrubInterval: int64(day)},
		"--corruption-limit 2":  {CorruptionLimit: 2},
	} {
		w.reportSettings("n2", s)
		tells(t, w.wantCauses("SettingIgnored 0/0")[0], 0, "node n2", "Its "+flag+" has no effect")
	}
	w.reportSettings("n2", nil)
	w.wantCauses()
}

func TestCleanRestartsAreNoFlapping(t *testing.T) {
	t.Parallel()
	w, d, _ := rebuilding(t, 2)
	for _, clean := range []bool{true, false} {
		for range 5 {
			testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n2", Stopped: clean}))
			w.clock.pass(15 * time.Second)
			w.beat(d[1])
			w.complain("n2")
		}
		if w.service.leader.Nodes.Flapping("n2") == clean {
			t.Errorf("clean stops: %t; flapping: %[1]t", clean)
		}
	}
}
