package service

import (
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestDeclaredBackupPolicies(t *testing.T) {
	t.Parallel()
	var file atomic.Pointer[[]*metapb.SetBackupPolicyRequest]
	declare := func(list ...*metapb.SetBackupPolicyRequest) { file.Store(&list) }
	declare()
	w := newWorld(t, func(c *Config) { c.BackupPolicies = func() []*metapb.SetBackupPolicyRequest { return *file.Load() } })
	w.register("n1", disk(1, 100*gib))
	ctx, hourly := t.Context(), &metapb.Policy{BackupSchedule: "1h"}
	byHand := testkit.Must(w.SetBackupPolicy(ctx, &metapb.SetBackupPolicyRequest{Changes: hourly}))

	declare(&metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{BackupSchedule: "@daily"}, SkipTemporary: new(true)})
	w.clock.pass(1)
	testkit.Check(t, w.service.setDeclaredPolicies(ctx))
	index := w.index()
	testkit.Check(t, w.service.setDeclaredPolicies(ctx))
	p := w.service.store.view().Settings().GetBackupPolicies()[0]
	if p.GetSettings().GetBackupSchedule() != "@daily" || !p.GetSkipTemporary() || p.GetCreatedAt() != byHand.GetCreatedAt() || w.index() != index {
		t.Errorf("the policy is %v, or a round without a change wrote %d entries", p, w.index()-index)
	}
	wantError(t, second(w.SetBackupPolicy(ctx, &metapb.SetBackupPolicyRequest{Changes: hourly})), block.ErrPrecondition, "backups.policies")
	wantError(t, second(w.SetBackupPolicy(ctx, &metapb.SetBackupPolicyRequest{ExpirePurged: new(int64(1))})), block.ErrPrecondition, "backups.policies")
	wantError(t, second(w.DeleteBackupPolicy(ctx, &metapb.DeleteBackupPolicyRequest{})), block.ErrPrecondition, "backups.policies")
	testkit.Must(w.SetBackupPolicy(ctx, &metapb.SetBackupPolicyRequest{Adopt: true}))
	testkit.Must(w.SetBackupPolicy(ctx, &metapb.SetBackupPolicyRequest{Namespace: "shop", Changes: hourly}))

	declare()
	if testkit.Check(t, w.service.setDeclaredPolicies(ctx)); len(w.service.store.view().Settings().GetBackupPolicies()) != 2 {
		t.Error("a policy was deleted because the file lacks it")
	}
	testkit.Must(w.DeleteBackupPolicy(ctx, &metapb.DeleteBackupPolicyRequest{}))
}

func TestBackupFindingsInStatus(t *testing.T) {
	t.Parallel()
	var found []*metapb.BackupFinding
	w := newWorld(t, func(c *Config) { c.BackupFindings = func() []*metapb.BackupFinding { return found } })
	w.register("n1", disk(1, 100*gib))
	for kind := metapb.BackupFinding_NO_BACKUP; kind <= metapb.BackupFinding_MISDATED; kind++ {
		in := &metapb.CreateVolumeRequest{Name: kind.String(), Size: gib, Claim: &metapb.Claim{Namespace: "shop", Name: string(rune('a' + kind))}}
		found = append(found, &metapb.BackupFinding{VolumeId: testkit.Must(w.CreateVolume(t.Context(), in)).GetId(), Kind: kind, Target: "offsite", Refusal: "why"})
	}
	causes := w.wantCauses("NotBackedUp 1/0", "NotBackedUp 1/0", "NotRestorable 1/0", "NotRestorable 1/0", "ClockSkew 1/0")
	for i, says := range []string{"no backup of it", "no longer has a backup schedule", "refused: why.", "of another volume", "in the future"} {
		tells(t, causes[i], 0, says)
	}

	// The status does not wait for the next survey.
	testkit.Must(w.SetVolumePolicy(t.Context(), &metapb.SetVolumePolicyRequest{Volume: byName("NO_BACKUP"), Changes: &metapb.Policy{BackupPolicy: metapb.Policy_NO_BACKUP_POLICY}}))
	testkit.Must(w.SetBackupPolicy(t.Context(), &metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{BackupSchedule: "1h"}}))
	testkit.Must(w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName("MISDATED")}))
	w.wantCauses("NotRestorable 1/0", "NotRestorable 1/0")
}
