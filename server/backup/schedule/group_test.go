package schedule

import (
	"context"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// wantGroups fails unless every snapshot is in a group of that size.
func (w *world) wantGroups(size uint32) {
	w.Helper()
	for _, s := range w.snapshots() {
		if g := s.GetSource().GetGroup(); g.GetSize() != size {
			w.Fatalf("snapshot %s is in the group {%v}, want one of %d", s.GetName(), g, size)
		}
	}
}

// passInGroup is pass with the further rounds in which the other members' jobs run.
func (w *world) passInGroup(d time.Duration) {
	w.pass(d)
	w.pass(0)
}

func TestScheduleGroupSharesItsSnapshots(t *testing.T) {
	w := newWorld(t)
	w.create("db", &metapb.Policy{SnapshotSchedule: "1h", SnapshotKeep: 2, ScheduleGroup: "shop"})
	w.skip(10 * time.Minute) // its own interval would end later
	log := w.create("log", &metapb.Policy{SnapshotSchedule: "1h", SnapshotKeep: 1, ScheduleGroup: "shop"})
	w.passInGroup(50 * time.Minute)
	w.passInGroup(30 * time.Minute)
	w.wantSnapshots("01:00", "01:00")
	w.passInGroup(30 * time.Minute)
	w.passInGroup(time.Hour)
	w.wantSnapshots("02:00", "02:00", "03:00", "03:00") // the larger number to keep decides
	w.wantGroups(2)

	w.set(log, &metapb.Policy{ScheduleGroup: metapb.NoSchedule})
	w.passInGroup(time.Hour)
	if s := jobs.VolumeOf(w.state.View(), w.stateOf(log, snapshots).GetLast().GetSnapshotId()); s == nil || s.GetSource().GetGroup() != nil {
		t.Errorf("after it left the group, the volume has the snapshot %v", s)
	}
}

func TestScheduleGroupsEndAtTheNamespace(t *testing.T) {
	w := newWorld(t)
	for _, namespace := range []string{"a", "b"} {
		policy := &metapb.Policy{SnapshotSchedule: "1h", ScheduleGroup: "shop"}
		w.add(&metapb.CreateVolume{Name: "pvc-" + namespace, Policy: policy, Claim: &metapb.Claim{Namespace: namespace, Name: "db"}})
	}
	w.pass(0)
	w.passInGroup(time.Hour)
	w.wantSnapshots("01:00", "01:00")
	w.wantGroups(1)
}

// Volumes with another schedule or target could not be restored with the group. One that is being
// restored must not hold it up.
func TestScheduleGroupsLeaveOutUnlikeVolumes(t *testing.T) {
	w := newWorld(t)
	policy := &metapb.Policy{SnapshotSchedule: "1h", ScheduleGroup: "shop"}
	w.create("db", policy)
	w.add(&metapb.CreateVolume{Name: "restoring", Policy: policy, Load: &metapb.Load{Origin: "an image"}})
	w.create("archive", &metapb.Policy{SnapshotSchedule: "1d", ScheduleGroup: "shop"})
	w.passInGroup(time.Hour)
	w.wantSnapshots("01:00")
	w.wantGroups(1)
}

// A volume that keeps abandoning its backups must not make the others take more than are due.
func TestFailingMemberKeepsTheGroupsTiming(t *testing.T) {
	w := newWorld(t)
	policy := &metapb.Policy{BackupSchedule: "1d", BackupKeep: 100, ScheduleGroup: "shop"}
	db, log := w.create("db", policy), w.create("log", policy)
	made := 0
	w.intercept = func(_ context.Context, s *metapb.Volume) error {
		if s.GetSource().GetVolumeId() == db.GetId() {
			return block.ErrIO
		}
		made++
		return nil
	}
	for range 4 * 24 * 4 {
		w.passInGroup(15 * time.Minute)
	}
	if made < 2 || made > 4 {
		t.Errorf("%d backups of the healthy volume in four days; its state is {%v}", made, w.stateOf(log, backups))
	}
}

// A new member is not due for a whole interval, so the others' retries cannot wait for it.
func TestNewMemberDelaysNoRetry(t *testing.T) {
	w := newWorld(t)
	policy := &metapb.Policy{SnapshotSchedule: "7d", ScheduleGroup: "shop"}
	db := w.create("db", policy)
	w.create("log", policy)
	fail := &metapb.ScheduleCommand_Fail_{Fail: &metapb.ScheduleCommand_Fail{Message: "no space"}}
	if _, err := w.CommitSchedule(t.Context(), &metapb.ScheduleCommand{VolumeId: db.GetId(), Kind: snapshots, Step: fail}); err != nil {
		t.Fatal(err)
	}
	w.passInGroup(time.Minute)
	w.wantSnapshots("00:01", "00:01")
}

// While one volume's backups fail, the other's retention keeps its part of the last whole group.
func TestLastWholeGroupOfBackupsStays(t *testing.T) {
	w := newWorld(t)
	policy := &metapb.Policy{BackupSchedule: "1h", BackupKeep: 1, ScheduleGroup: "shop"}
	db := w.create("db", policy)
	w.create("log", policy)
	w.passInGroup(time.Hour)
	w.wantBackups("default", "01:00", "01:00")
	w.failBackupsOf(db)
	w.passInGroup(time.Hour)
	w.passInGroup(time.Hour) // no group begins while a member's job is unfinished
	w.wantBackups("default", "01:00", "01:00", "02:00")

	w.intercept = nil
	for range 3 {
		w.passInGroup(time.Hour)
	}
	w.wantBackups("default", "05:00", "05:00", "06:00", "06:00")
	w.wantSnapshots()
}

func TestRetentionSparesTheLastWholeGroupWithoutItsSnapshots(t *testing.T) {
	w, db, _ := newShop(t, &metapb.Policy{BackupSchedule: "1h", BackupKeep: 1})
	w.wantSnapshots()
	w.failBackupsOf(db)
	w.without(nil, 2)
	w.wantBackups("default", "01:00", "01:00", "02:00")
	w.intercept = nil
	w.without(nil, 3)
	w.wantBackups("default", "05:00", "05:00", "06:00", "06:00")
}

func TestWholeGroupFollowsAPartialOneWithoutItsSnapshots(t *testing.T) {
	w, _, cache := newShop(t, &metapb.Policy{BackupSchedule: "1h", BackupKeep: 3})
	w.without(cache, 1)
	w.down = ""
	w.passInGroup(maxPause)
	w.passInGroup(0)
	w.wantBackups("default", "01:00", "01:00", "02:00", "02:15", "02:15")
}
