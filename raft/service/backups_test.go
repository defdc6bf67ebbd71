package service

import (
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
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

// surveyed returns a world whose leader has just surveyed the target offsite.
func surveyed(t *testing.T) (*world, *metapb.TargetSurvey) {
	s := &metapb.TargetSurvey{Target: "offsite", Volumes: map[string]*metapb.BackupEvidence{}}
	w := newWorld(t, func(c *Config) { c.Surveys = func() []*metapb.TargetSurvey { return []*metapb.TargetSurvey{s} } })
	w.register("n1", disk(1, 100*gib))
	s.SurveyedAt = w.service.observer.clock().UnixNano()
	return w, s
}

func TestBackupFindingsInStatus(t *testing.T) {
	t.Parallel()
	w, s := surveyed(t)
	w.create("NO_BACKUP", gib)
	for kind := metapb.BackupFinding_DROPPED_OUT; kind <= metapb.BackupFinding_MISDATED; kind++ {
		in := &metapb.CreateVolumeRequest{Name: kind.String(), Size: gib, Claim: &metapb.Claim{Namespace: "shop", Name: string(rune('a' + kind))}}
		id := testkit.Must(w.CreateVolume(t.Context(), in)).GetId()
		s.Findings = append(s.Findings, &metapb.BackupFinding{VolumeId: id, Kind: kind, Target: "offsite", Refusal: "why"})
		s.Volumes[id] = &metapb.BackupEvidence{BackupId: "b", SeenAt: s.SurveyedAt}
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

func TestRestorabilityInStatus(t *testing.T) {
	t.Parallel()
	w, s := surveyed(t)
	ctx, now := t.Context(), s.SurveyedAt
	summary := func() *metapb.BackupSummary {
		return testkit.Must(w.GetStatus(ctx, &metapb.GetStatusRequest{})).GetBackups()
	}
	if sum := summary(); sum != nil {
		t.Errorf("a cluster without volumes has the summary %v", sum)
	}
	testkit.Must(w.SetBackupPolicy(ctx, &metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{BackupSchedule: "1h", BackupTarget: "offsite"}}))
	add := func(name string, takenAt int64) *metapb.BackupEvidence {
		e := &metapb.BackupEvidence{BackupId: "b", TakenAt: takenAt, SeenAt: now, ScrubBeganAt: now - int64(time.Hour)}
		s.Volumes[w.create(name, gib).GetId()] = e
		return e
	}
	first := add("a", 5)
	add("b", 7)
	w.create("new", gib)
	s.ScrubInterval, s.Servers = int64(time.Hour), map[string]string{"n1": ""}
	if w.wantCauses(); !proto.Equal(summary(), &metapb.BackupSummary{Volumes: 3, Restorable: 2, AwaitingFirst: 1, OldestTakenAt: 5}) {
		t.Errorf("the summary is %v", summary())
	}

	first.ScrubBeganAt = now - int64(3*time.Hour)
	tells(t, w.wantCauses("ScrubOverdue 1/0")[0], 0, "gabion backup verify b --target offsite")
	first.BackupId, first.LostBackupId = "", "b"
	tells(t, w.wantCauses("NotRestorable 1/0")[0], 0, "missing or damaged")
	shown := testkit.Must(w.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: byName("a")}))
	listed := testkit.Must(w.ListVolumes(ctx, &metapb.ListVolumesRequest{Health: true})).GetHealth()[0].GetRestorability()
	if listed.GetState() != metapb.Restorability_LOST || !proto.Equal(listed, shown.GetRestorability()) || len(shown.GetConditions()) != 1 ||
		!proto.Equal(summary(), &metapb.BackupSummary{Volumes: 3, Restorable: 1, AwaitingFirst: 1, OldestTakenAt: 7}) {
		t.Errorf("the list has %v, the volume %v, and the summary %v", listed, shown, summary())
	}

	// A server is to blame only if another can open the repository.
	s.Servers, s.Error = map[string]string{"n1": "no repository"}, "no repository"
	w.wantCauses("NotRestorable 3/0")
	s.Servers["n2"], s.Error, first.BackupId, first.LostBackupId, s.ScrubInterval = "", "", "b", "", 0
	tells(t, w.wantCauses("ServerProblem 0/0")[0], 0, "node n1", "no repository")

	s.SurveyedAt, s.WatchedSince, s.Volumes, s.Servers = 0, now, nil, nil
	if w.wantCauses(); !proto.Equal(summary(), &metapb.BackupSummary{Volumes: 3, Checking: 3}) {
		t.Errorf("a new leader has the summary %v", summary())
	}
	s.WatchedSince = time.Now().Add(time.Hour).UnixNano()
	if !w.service.expectsReport(w.service.store.view()) {
		t.Error("the status does not wait for the first survey")
	}
}

func TestRecordRepository(t *testing.T) {
	t.Parallel()
	const first, second = "00000000000000aa", "00000000000000bb"
	w, ctx := newGuardedWorld(t), t.Context()
	for _, id := range []string{"read-only:a", "controller:a", "node:a", "server:n2"} {
		wantDenied(t, errorOf(w.as(id).RecordRepository(ctx, &metapb.RecordRepositoryRequest{Target: "offsite", RepositoryId: first})), "RecordRepository")
	}
	admin := w.as("admin:a")
	for _, step := range []struct {
		id      string
		replace bool
		known   string
		entries uint64
	}{{"", true, "", 0}, {first, false, first, 1}, {first, true, first, 0}, {second, false, first, 0}, {"", true, first, 0}, {second, true, second, 1}} {
		index := w.index()
		got := testkit.Must(admin.RecordRepository(ctx, &metapb.RecordRepositoryRequest{Target: "offsite", RepositoryId: step.id, Replace: step.replace}))
		if got.GetRepositoryId() != step.known || w.index()-index != step.entries {
			t.Errorf("%+v: got %v and %d entries", step, got, w.index()-index)
		}
	}
	wantError(t, errorOf(admin.RecordRepository(ctx, &metapb.RecordRepositoryRequest{Target: "offsite", RepositoryId: "x"})), block.ErrInvalid, "not the id")
}

func TestLastReleaseDuringAndAfterAnUpgrade(t *testing.T) {
	t.Parallel()
	w, ctx, old := newWorld(t), t.Context(), &metapb.RegisterNodeRequest{Node: node("n1"), Disks: []*metapb.Disk{disk(1, 100*gib)}}
	record := func() string {
		return testkit.Must(w.RecordRepository(ctx, &metapb.RecordRepositoryRequest{Target: "offsite", RepositoryId: "00000000000000aa"})).GetRepositoryId()
	}
	old.Node.FeatureLevel = metadata.OldestLevel
	testkit.Must(w.RegisterNode(ctx, old))
	if id := record(); id != "" {
		t.Errorf("the repository %s was recorded during the upgrade", id)
	}
	w.register("n1", disk(1, 100*gib))
	testkit.Must(w.RegisterNode(ctx, old)) // nothing of the new level is stored yet
	if w.register("n1", disk(1, 100*gib)); record() == "" {
		t.Error("no repository was recorded after the upgrade")
	}
	wantRefusal(t, errorOf(w.RegisterNode(ctx, old)), block.ErrFormat, "start a newer binary")

	for _, level := range []uint32{metadata.OldestLevel, metadata.Level} {
		var file []byte
		stream := testkit.Must(w.ExportMetadata(ctx, &metapb.ExportMetadataRequest{FeatureLevel: level}))
		for piece, err := stream.Recv(); err == nil; piece, err = stream.Recv() {
			file = append(file, piece.GetData()...)
		}
		_, v, err := metadata.DecodeBackup(file)
		if testkit.Check(t, err); v.StoredLevel() != level {
			t.Errorf("a client of level %d gets a backup of level %d", level, v.StoredLevel())
		}
	}
}
