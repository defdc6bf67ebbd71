package leader

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

func (l *idleLeader) commit(_ context.Context, c *metapb.Command) (metadata.Result, error) {
	l.Commit(c)
	return metadata.Result{}, nil
}

// deleteInOrder deletes some of the fleet's volumes for a day, and returns a Purger.
func (l *idleLeader) deleteInOrder(volumes ...int) *Purger {
	for order, i := range volumes {
		c := &metapb.DeleteVolume{Id: statetest.VolumeID(i).String(), PurgeAt: l.now.Add(24 * time.Hour).UnixNano()}
		l.Fleet.Apply(l.Fleet.View().Index()+1, &metapb.Command{Level: metadata.Level, Time: int64(order), Kind: &metapb.Command_DeleteVolume{DeleteVolume: c}})
	}
	p := &Purger{Env: l.Env}
	p.Propose = l.commit
	return p
}

// fillFirstDisk fills a node's first disk slightly beyond a fraction.
func (l *idleLeader) fillFirstDisk(node int, fraction float64) {
	report := proto.CloneOf(l.Reports[node])
	disk := report.Disks[0]
	disk.Available = int64((1-fraction)*float64(disk.Capacity)) - 4096
	l.Commit(&metapb.Command{Kind: &metapb.Command_PutDisks{PutDisks: &metapb.PutDisks{Node: report.Node, Disks: report.Disks}}})
}

func TestPurgerTakesTheOldestVolumesOfAFullDisk(t *testing.T) {
	l := newIdleLeader(t)
	p := l.deleteInOrder(44, 6, 4, 5) // all but the first have a replica on the first disk of n6
	expect := func(after time.Duration, want ...string) {
		t.Helper()
		l.now = l.now.Add(after)
		l.beat()
		testkit.Check(t, p.Round(t.Context()))
		var left []string
		for _, vol := range purgeable(l.Fleet.View()) {
			left = append(left, vol.GetDeletion().GetName())
		}
		if !slices.Equal(left, want) {
			t.Fatalf("%q are left, want %q", left, want)
		}
	}
	expect(time.Hour, "v44", "v6", "v4", "v5")
	l.fillFirstDisk(6, placement.HighWater)
	expect(time.Second, "v44", "v4", "v5")
	expect(time.Second, "v44", "v4", "v5")
	expect(freeingPause, "v44", "v5")
	for _, wantFreeing := range []bool{true, true, false} {
		if freeing := testkit.Must(p.MakeRoom(t.Context(), l.Fleet.View().VolumeByName("v1"), "")); freeing != wantFreeing {
			t.Fatalf("a write is told that space is being freed: %t", freeing)
		}
		expect(freeingLimit/2, "v44")
	}
	expect(23 * time.Hour)
}

// A primary's report may arrive after the heartbeat that shows the freed space.
func TestWriteRefusedBeforeAPurgeTookEffectIsRetried(t *testing.T) {
	l := newIdleLeader(t)
	p := l.deleteInOrder(6)
	l.fillFirstDisk(6, placement.HighWater)
	testkit.Check(t, p.Round(t.Context()))
	l.fillFirstDisk(6, 0.5)
	if !testkit.Must(p.MakeRoom(t.Context(), l.Fleet.View().VolumeByName("v1"), "")) {
		t.Error("the write fails, although the purge has made room")
	}
}

func TestPurgerLimitsTheDeletedVolumes(t *testing.T) {
	l := newIdleLeader(t)
	l.Fleet = statetest.NewFleet(t, 3, 1, l.now)
	l.Env.View = l.Fleet.View
	var all []int
	for i := 1; i <= maxDeleted+1; i++ {
		c := &metapb.CreateVolume{Id: statetest.VolumeID(i).String(), Name: fmt.Sprint(i), Size: 1 << 20, Policy: l.Fleet.View().VolumeByName("v0").GetPolicy()}
		l.Fleet.Apply(l.Fleet.View().Index()+1, &metapb.Command{Level: metadata.Level, Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
		all = append(all, i)
	}
	testkit.Check(t, l.deleteInOrder(all...).Round(t.Context()))
	if left := purgeable(l.Fleet.View()); len(left) != maxDeleted || left[0].GetDeletion().GetName() != "2" {
		t.Errorf("%d deleted volumes are left", len(left))
	}
}

func TestOnlyASilentClientsRestoreIsRolledBack(t *testing.T) {
	l := newIdleLeader(t)
	for i, load := range []*metapb.Load{{Origin: "silent"}, {Origin: "working"}, {Target: "offsite", Backup: "b"}} {
		c := &metapb.OverwriteVolumeRequest{VolumeId: statetest.VolumeID(4 + i).String(), SnapshotId: statetest.VolumeID(1000 + i).String(), Load: load}
		l.Commit(&metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Overwrite{Overwrite: c}}}})
	}
	began, rolledBack := l.now, map[string]bool{}
	o := &Overwrites{Env: l.Env, RollBack: func(_ context.Context, vol *metapb.Volume, _ string) error {
		if rolledBack[vol.GetName()] = true; l.now.Sub(began) < loaderSilence {
			t.Fatalf("%s was rolled back after %v", vol.GetName(), l.now.Sub(began))
		}
		return nil
	}}
	for ; l.now.Sub(began) <= loaderSilence; l.now = l.now.Add(MaintainEvery) {
		o.Loaders.Requested(statetest.VolumeID(5).String())
		testkit.Check(t, o.Round(t.Context(), l.term))
	}
	if len(rolledBack) != 1 || !rolledBack["v4"] {
		t.Errorf("rolled back: %v", rolledBack)
	}
}
