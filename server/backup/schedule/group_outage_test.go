package schedule

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

func (w *world) SnapshotObstacles(*metadata.View) func(*metapb.Volume) string {
	return func(vol *metapb.Volume) string {
		if vol.GetId() == w.down || !metadata.Schedulable(vol) {
			return "its server is down"
		}
		return ""
	}
}

// newShop returns a group of two volumes, which has had its first job at 01:00.
func newShop(t *testing.T, policy *metapb.Policy) (w *world, db, cache *metapb.Volume) {
	w, policy.ScheduleGroup = newWorld(t), "shop"
	db, cache = w.create("db", policy), w.create("cache", policy)
	w.passInGroup(time.Hour)
	return w, db, cache
}

// without lets some hours pass while a volume, which may be nil, is unavailable.
func (w *world) without(vol *metapb.Volume, hours int) {
	w.down = vol.GetId()
	for range hours {
		w.passInGroup(time.Hour)
	}
}

func (w *world) failBackupsOf(vol *metapb.Volume) {
	w.intercept = func(_ context.Context, s *metapb.Volume) error {
		if s.GetSource().GetVolumeId() == vol.GetId() {
			return block.ErrIO
		}
		return nil
	}
}

func TestGroupContinuesWithoutAnUnavailableVolume(t *testing.T) {
	w, db, cache := newShop(t, &metapb.Policy{BackupSchedule: "1h", BackupKeep: 3})
	w.without(cache, 6)
	w.wantBackups("default", "01:00", "01:00", "05:00", "06:00", "07:00")
	w.wantEvents(metadata.BackupFailed, 1, `"cache"`, "continues without", "its server is down")
	w.wantGroups(2)
	if name := w.stateOf(db, backups).GetLast().GetName(); !strings.Contains(name, partialSuffix) {
		t.Errorf("the last snapshot is %s", name)
	}

	w.down = ""
	w.passInGroup(maxPause) // a whole group follows before the next is due
	w.passInGroup(time.Hour - maxPause)
	w.wantBackups("default", "01:00", "01:00", "07:00", "07:15", "07:15", "08:00", "08:00")
	w.wantEvents(metadata.BackupMissed, 1, `"cache"`)
	w.without(nil, 1)
	w.wantBackups("default", "07:15", "07:15", "08:00", "08:00", "09:00", "09:00")
}

func TestAlternatingOutagesKeepTheWholeSnapshot(t *testing.T) {
	w, db, cache := newShop(t, &metapb.Policy{SnapshotSchedule: "1h", SnapshotKeep: 1})
	w.without(cache, 3)
	w.without(db, 3)
	w.wantSnapshots("01:00", "01:00", "04:00", "07:00")
	alone := &metapb.DeleteVolume{Id: w.snapshots()[0].GetId(), DissolveGroup: true}
	if _, err := w.apply(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: alone}}); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("dissolving a schedule's group: %v", err)
	}
	w.without(nil, 1)
	w.wantSnapshots("08:00", "08:00")
}

// The group of 02:00 has all its snapshots, but never gets the backup of one.
func TestOutageDuringABackupKeepsTheWholeGroup(t *testing.T) {
	w, db, cache := newShop(t, &metapb.Policy{BackupSchedule: "1h", BackupKeep: 1})
	w.failBackupsOf(cache)
	w.without(nil, 1)
	w.without(cache, 2)
	w.without(nil, 1) // its interrupted job delays nobody
	w.wantBackups("default", "01:00", "01:00", "02:00", "04:00", "05:00")
	w.without(cache, attemptsPerJob)
	w.intercept = nil
	w.without(db, 3)
	w.without(cache, 2)
	w.wantBackups("default", "01:00", "01:00", "02:00", "17:00", "18:00", "19:00", "20:00")
}

func TestGroupIsPartialDuringARestoreInPlace(t *testing.T) {
	w, db, cache := newShop(t, &metapb.Policy{BackupSchedule: "1h"})
	c := &metapb.OverwriteVolumeRequest{VolumeId: cache.GetId(), SnapshotId: block.NewUUID().String(), Load: &metapb.Load{Origin: "a backup"}}
	w.must(&metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Overwrite{Overwrite: c}}}})
	w.passInGroup(time.Hour)
	if name := w.stateOf(db, backups).GetLast().GetName(); !strings.Contains(name, partialSuffix) {
		t.Errorf("the last snapshot is %s", name)
	}
}

// Its own retry would be due only after maxPause.
func TestReturningVolumeDelaysNoJob(t *testing.T) {
	w, db, cache := newShop(t, &metapb.Policy{SnapshotSchedule: "1m"})
	w.without(cache, 10)
	w.down = ""
	w.passInGroup(time.Minute)
	w.passInGroup(time.Minute)
	if state := w.stateOf(db, snapshots); state.GetLast().GetStartedAt() != w.clock().UnixNano() {
		t.Errorf("the state is {%v}", state)
	}
}

func TestPendingGroupIsAbandoned(t *testing.T) {
	for says, change := range map[string]func(w *world, cache *metapb.Volume){
		"is unavailable": func(w *world, cache *metapb.Volume) { w.down = cache.GetId() },
		"has left":       func(w *world, cache *metapb.Volume) { w.set(cache, &metapb.Policy{ScheduleGroup: metapb.NoSchedule}) },
	} {
		synctest.Test(t, func(t *testing.T) {
			const size = backupsAtOnce + 2 // some wait for a turn
			w, last := newWorld(t), ""
			for range size {
				last = w.addServed(1<<30, &metapb.Policy{BackupSchedule: "1h", ScheduleGroup: "shop"})
			}
			w.runner.Metadata = endlessClones{w, func() {}}
			rounds := func(after ...time.Duration) {
				for _, d := range after {
					w.skip(d)
					w.runner.round(t.Context())
					synctest.Wait()
				}
			}
			rounds(0, time.Hour, pendingTimeout)
			w.wantEvents(metadata.BackupFailed, 0)
			change(w, jobs.VolumeOf(w.state.View(), last))
			rounds(roundEvery, roundEvery)
			w.wantSnapshots()
			if f := w.stateOf(jobs.VolumeOf(w.state.View(), last), backups).GetFailure(); !strings.Contains(f.GetMessage(), says) {
				t.Errorf("the failure is {%v}, want %q", f, says)
			}
		})
	}
}

// The group of 23:00, the day's last, never gets the backup of one member.
func TestTiersKeepAGroupThatAllMembersHave(t *testing.T) {
	var list []backup.Backup
	add := func(volume string, hours ...int) {
		for _, hour := range hours {
			b := backupAt(time.Date(2026, 1, 1, hour, 0, 0, 0, time.UTC))
			b.VolumeID, b.GroupID = volume, b.ID
			list = append(list, b)
		}
	}
	add("cache", 21, 22, 24)
	add("db", 21, 22, 23, 24)
	newest := list[len(list)-1]
	if got := expiredBackups(list, newest, metapb.SchedulePolicy{Keep: 1, Daily: 2}, olderThan(newest.TakenAt)); len(got) != 1 || got[0] != "2026-01-01 21:00" {
		t.Errorf("db expires %q", got)
	}
}

func TestUnavailableVolumeWithoutAGroupFailsAtOnce(t *testing.T) {
	w, _, cache := newShop(t, &metapb.Policy{BackupSchedule: "1h"})
	leave := &metapb.SetPolicy{VolumeId: cache.GetId(), Changes: &metapb.Policy{ScheduleGroup: "none"}}
	if _, err := w.apply(&metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: leave}}); err != nil {
		t.Fatal(err)
	}
	w.without(cache, 1)
	w.wantEvents(metadata.BackupFailed, 1, `"cache"`, "no snapshot can be taken")
}
