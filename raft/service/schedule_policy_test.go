package service

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestBackupPolicyRequests(t *testing.T) {
	t.Parallel()
	w := newWorld(t, func(c *Config) { c.Faults = nil })
	w.register("n1", disk(1, 100*gib))
	for words, changes := range map[string]*metapb.Policy{
		"needs a schedule":  nil,
		"shortest interval": {BackupSchedule: "59s"},
		"from 0 to 1000":    {BackupSchedule: "1h", BackupKeepWeekly: proto.Uint32(1001)},
		"backup target":     {BackupSchedule: "1h", BackupTarget: "s3://bucket"},
		"has only":          {BackupSchedule: "1h", Replicas: 2},
	} {
		wantError(t, second(w.SetBackupPolicy(t.Context(), &metapb.SetBackupPolicyRequest{Changes: changes})), block.ErrInvalid, words)
	}
	set := &metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{BackupSchedule: "1h"}, Adopt: true}
	testkit.Must(w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: "db", Size: gib, Policy: &metapb.Policy{BackupKeepDaily: proto.Uint32(3)}}))
	if first, again := testkit.Must(w.SetBackupPolicy(t.Context(), set)), testkit.Must(w.SetBackupPolicy(t.Context(), set)); !proto.Equal(first, again) {
		t.Errorf("repeating the call changes {%v} to {%v}", first, again)
	}
	if db := w.volume("db").Volume; !db.GetPolicy().SetsSchedules() || db.GetSchedules().GetBackup().GetAdoptedBy() == 0 {
		t.Errorf("the volume has lost its setting, or was not adopted: %v", db)
	}
	for range 2 {
		testkit.Must(w.DeleteBackupPolicy(t.Context(), &metapb.DeleteBackupPolicyRequest{}))
	}
}
