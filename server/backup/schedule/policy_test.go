package schedule

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

func (w *world) changePolicy(c *metapb.SetBackupPolicyRequest) {
	w.Helper()
	w.must(&metapb.Command{Kind: &metapb.Command_SetBackupPolicy{SetBackupPolicy: c}})
	w.pass(0)
}

func (w *world) setPolicy(namespace, schedule string, keep uint32) {
	w.Helper()
	w.changePolicy(&metapb.SetBackupPolicyRequest{Namespace: namespace, Changes: &metapb.Policy{BackupSchedule: schedule, BackupKeep: keep}})
}

func (w *world) deletePolicy(namespace string) {
	w.Helper()
	w.must(&metapb.Command{Kind: &metapb.Command_DeleteBackupPolicy{DeleteBackupPolicy: &metapb.DeleteBackupPolicyRequest{Namespace: namespace}}})
	w.pass(0)
}

func (w *world) addClaim(namespace, name string, p *metapb.Policy) *metapb.Volume {
	w.Helper()
	return w.add(&metapb.CreateVolume{Name: name, Policy: p, Claim: &metapb.Claim{Namespace: namespace, Name: name}})
}

func TestWhichPolicyApplies(t *testing.T) {
	w := newWorld(t)
	existing := w.create("existing", nil)
	w.setPolicy("", "1h", 0)
	w.setPolicy("shop", "2h", 0)
	w.setPolicy("ci", metapb.NoSchedule, 0)
	add, own := w.addClaim, &metapb.Policy{BackupSchedule: "3h"}
	want := map[*metapb.Volume]string{
		existing:              "CLUSTER 1h",
		add("blog", "a", nil): "CLUSTER 1h",
		add("shop", "b", nil): "NAMESPACE 2h",
		add("shop", "c", own): "OWN 3h",
		add("ci", "d", own):   "OWN 3h",
		add("ci", "e", nil):   "",

		add("shop", "f", &metapb.Policy{BackupPolicy: metapb.Policy_NO_BACKUP_POLICY}):          "",
		w.add(&metapb.CreateVolume{Name: "snapshot", Source: existing.GetId(), Snapshot: true}): "",
		w.add(&metapb.CreateVolume{Name: "loading", Load: &metapb.Load{Origin: "an image"}}):    "",
	}
	w.passHours(4)
	for vol, want := range want {
		s := w.stateOf(vol, backups)
		if got := fmt.Sprint(s.GetOrigin(), " ", s.GetTiming().GetSchedule()); want == "" && s != nil || want != "" && (got != want || s.GetLast() == nil) {
			t.Errorf("%s has the state {%v}, want %q", vol.GetName(), s, want)
		}
	}
}

func TestAnotherScheduleDeletesNoEarlierBackups(t *testing.T) {
	for name, change := range map[string]func(*world, *metapb.Volume){
		"the cluster's": func(w *world, _ *metapb.Volume) { w.deletePolicy("shop") },
		"its own":       func(w *world, db *metapb.Volume) { w.set(db, &metapb.Policy{BackupSchedule: "1h", BackupKeep: 1}) },
		"a new policy":  func(w *world, _ *metapb.Volume) { w.deletePolicy("shop"); w.setPolicy("shop", "1h", 1) },
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			db := w.addClaim("shop", "db", nil)
			w.setPolicy("shop", "1h", 2)
			w.setPolicy("", "1h", 1)
			w.changePolicy(&metapb.SetBackupPolicyRequest{Adopt: true}) // db does not follow it yet
			w.passHours(3)
			w.skip(time.Hour / 2) // the change must not postpone the next job
			change(w, db)
			w.pass(time.Hour / 2)
			w.wantBackups("default", "02:00", "03:00", "04:00")
			w.passHours(1)
			w.wantBackups("default", "02:00", "03:00", "05:00")
		})
	}
}

func TestPolicyAdoptsBackupsOnRequest(t *testing.T) {
	w := newWorld(t)
	db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
	w.passHours(2)
	w.set(db, &metapb.Policy{BackupSchedule: metapb.NoSchedule})
	w.setPolicy("", "1h", 1)
	w.passHours(2)
	w.wantBackups("default", "01:00", "02:00", "04:00")

	w.set(db, &metapb.Policy{BackupKeep: 3}) // raises the policy's number
	w.changePolicy(&metapb.SetBackupPolicyRequest{Adopt: true})
	w.passHours(1)
	w.wantBackups("default", "02:00", "04:00", "05:00")

	w.deletePolicy("")
	w.passHours(2)
	w.wantBackups("default", "02:00", "04:00", "05:00")
	w.wantSnapshots()
}

func TestTiersOfBothOrigins(t *testing.T) {
	settings := &metapb.Policy{BackupSchedule: "10h", BackupKeep: 1, BackupKeepDaily: proto.Uint32(2)}
	for _, own := range []*metapb.Policy{settings, nil} {
		w := newWorld(t)
		w.changePolicy(&metapb.SetBackupPolicyRequest{Changes: settings})
		w.create("db", own)
		w.passHours(60)
		w.wantBackups("default", "16:00", "12:00")
	}
}

func TestPolicyRetentionWaitsAfterQuorumRecovery(t *testing.T) {
	w := newWorld(t)
	w.setPolicy("", "1h", 1)
	recovered, err := metadata.NewEpoch(w.state.View(), metadata.Epoch{Number: 1, Keep: []string{"n1"}})
	w.check(err)
	w.state.Restore(recovered)
	w.create("db", nil)
	w.setPolicy("", "@hourly", 0)
	w.passHours(2)
	w.wantBackups("default", "01:00", "02:00")
	w.setPolicy("", "", 1)
	w.passHours(1)
	w.wantBackups("default", "03:00")
}

func TestGroupFollowsAPolicy(t *testing.T) {
	w := newWorld(t)
	for _, name := range []string{"db", "log"} {
		w.addClaim("shop", name, &metapb.Policy{ScheduleGroup: "orders"})
	}
	w.setPolicy("shop", "1h", 0)
	w.passHours(1)
	if b := w.backups(); len(b) != 2 || b[0].GroupSize != 2 {
		t.Errorf("the backups are no group: %v", b)
	}
}

// instantBackups stores nothing.
type instantBackups struct{ Transfers }

func (instantBackups) BackUp(context.Context, jobs.Target, *metapb.Volume, string, func()) (backup.Backup, error) {
	return backup.Backup{ID: "b"}, nil
}

// A volume gets its snapshot only in its turn, and no turn is wasted.
func TestThousandVolumesDueAtMidnight(t *testing.T) {
	const volumes = 1000
	w := newWorld(t)
	w.unchecked, w.runner.Transfers = true, instantBackups{w}
	w.wantBackups("default") // starts the repository
	for i := range volumes {
		w.addClaim("shop", fmt.Sprint("v", i), nil)
	}
	w.setPolicy("", "@daily", 0)
	w.pass(0)
	w.skip(24 * time.Hour)
	for want := backupsAtOnce; want <= volumes; want += backupsAtOnce {
		w.runner.round(t.Context())
		w.runner.wait()
		if w.skip(roundEvery); len(w.snapshots()) != backupsAtOnce {
			t.Fatalf("%d snapshots after %d backups, want %d", len(w.snapshots()), want, backupsAtOnce)
		}
	}
	for vol := range w.state.View().Scheduled() {
		if s := vol.GetSchedules().GetBackup(); s.GetLast() == nil || s.GetFailures() > 0 {
			t.Fatalf("%s has the state {%v}", vol.GetName(), s)
		}
	}
}
