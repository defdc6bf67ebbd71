package controller

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
)

// deletionCase is a cluster and the target "vault". It records deletions, and fails one kind of call.
// Its volume has the local snapshots old and new, each with a finished backup of the same name.
type deletionCase struct {
	*cluster
	BackupService
	snapshots []Volume
	records   []BackupRecord
	fails     string
	with      error
	deleted   []string
}

func numberedVolume(n byte) block.VolumeID { return block.VolumeID{UUID: block.UUID{n}} }

func newDeletionCase() (*deletionCase, *Controller) {
	d := &deletionCase{cluster: newCluster()}
	for i, name := range []string{"old", "new"} {
		s := Volume{ID: numberedVolume(byte(i + 2)), Name: localName("vault", name), Snapshot: true}
		s.Source.Volume, s.Source.TakenAt = numberedVolume(1), time.Unix(int64(i), 0)
		d.snapshots, d.records = append(d.snapshots, s), append(d.records, BackupRecord{ID: name, Snapshot: s.ID, Finished: true})
	}
	c := New(d)
	c.Backups = d
	return d, c
}

func failingCall(call string, err error) func(*deletionCase) {
	return func(d *deletionCase) { d.fails, d.with = call, err }
}

func (d *deletionCase) answer(call string, deletes ...string) error {
	if call == d.fails {
		return d.with
	}
	d.deleted = append(d.deleted, deletes...)
	return nil
}

func (d *deletionCase) VolumeByID(context.Context, block.VolumeID) (Volume, error) {
	return d.snapshots[0], d.answer("VolumeByID")
}

func (d *deletionCase) ListVolumes(context.Context, Query) (Page, error) {
	if err := d.answer("ListVolumes"); err != nil {
		return Page{}, err
	}
	return Page{Volumes: d.snapshots}, nil
}

func (d *deletionCase) Detach(context.Context, block.VolumeID, string) error {
	return d.answer("Detach", "attachment")
}

func (d *deletionCase) DeleteVolume(_ context.Context, id block.VolumeID) error {
	return d.answer("DeleteVolume", []string{"old", "new"}[id.UUID[0]-2])
}

func (d *deletionCase) OfVolume(context.Context, string, block.VolumeID) ([]BackupRecord, error) {
	return d.records, d.answer("OfVolume")
}

func (d *deletionCase) Delete(_ context.Context, b Backup) error {
	return d.answer("Delete", "backup "+b.ID)
}

func TestPruneRules(t *testing.T) {
	gone := failingCall("VolumeByID", block.ErrNotFound)
	job := func(d *deletionCase) { d.snapshots[0].Nodes = []string{jobConsumerPrefix + "1", "worker"} }
	for name, row := range map[string]struct {
		change  func(*deletionCase)
		deleted string
	}{
		"the volume exists":        {func(*deletionCase) {}, "old"},
		"the volume is deleted":    {gone, "new, old"},
		"a backup is unfinished":   {func(d *deletionCase) { d.records[1].Finished = false }, ""},
		"a snapshot has no backup": {func(d *deletionCase) { d.records = d.records[1:] }, ""},
		"another target":           {func(d *deletionCase) { d.snapshots[0].Name = localName("other", "old") }, ""},
		"a user's snapshots": {func(d *deletionCase) {
			gone(d)
			d.snapshots[0].Name, d.snapshots[1].Name = "vault:old", localPrefix+"new"
		}, ""},
		"a job was killed":  {job, "attachment, old"},
		"Detach fails":      {func(d *deletionCase) { job(d); failingCall("Detach", block.ErrIO)(d) }, ""},
		"VolumeByID fails":  {failingCall("VolumeByID", block.ErrIO), "old"},
		"ListVolumes fails": {failingCall("ListVolumes", block.ErrIO), ""},
		"OfVolume fails":    {failingCall("OfVolume", block.ErrIO), ""},
	} {
		d, c := newDeletionCase()
		row.change(d)
		if c.prune(t.Context(), numberedVolume(1)); strings.Join(d.deleted, ", ") != row.deleted {
			t.Errorf("%s: deleted %q, want %q", name, d.deleted, row.deleted)
		}
	}
}

func TestDeleteBackupRules(t *testing.T) {
	h := handle{target: "vault", volume: numberedVolume(1), snapshot: numberedVolume(2)}
	for name, row := range map[string]struct {
		change  func(*deletionCase)
		deleted string
		fails   bool
	}{
		"no exception":                 {func(*deletionCase) {}, "old, backup old", false},
		"the snapshot is pruned":       {failingCall("VolumeByID", block.ErrNotFound), "backup old", false},
		"the snapshot is a user's":     {func(d *deletionCase) { d.snapshots[0].Name = "mine" }, "backup old", false},
		"it is of another volume":      {func(d *deletionCase) { d.snapshots[0].Source.Volume = numberedVolume(9) }, "backup old", false},
		"another backup is unreadable": {func(d *deletionCase) { d.records[1] = BackupRecord{Unreadable: true} }, "old, backup old", false},
		"its backup is unreadable":     {func(d *deletionCase) { d.records[0] = BackupRecord{Unreadable: true} }, "old", true},
		"a job cannot be detached": {func(d *deletionCase) {
			d.snapshots[0].Nodes, d.fails, d.with = []string{jobConsumerPrefix}, "Detach", block.ErrIO
		}, "", true},
		"VolumeByID fails":        {func(d *deletionCase) { d.snapshots[0], d.fails, d.with = Volume{}, "VolumeByID", block.ErrIO }, "", true},
		"DeleteVolume fails":      {failingCall("DeleteVolume", block.ErrInUse), "", true},
		"OfVolume fails":          {failingCall("OfVolume", block.ErrIO), "old", true},
		"Delete fails":            {failingCall("Delete", block.ErrIO), "old", true},
		"the target has vanished": {failingCall("Delete", block.ErrNotFound), "old", true},
	} {
		d, c := newDeletionCase()
		row.change(d)
		err := c.deleteBackup(t.Context(), h.String())
		if strings.Join(d.deleted, ", ") != row.deleted || (err != nil) != row.fails || errors.Is(err, block.ErrNotFound) {
			t.Errorf("%s: deleted %q, want %q; error %v", name, d.deleted, row.deleted, err)
		}
	}
}

func TestDeleteBackupRulesForUnusableHandles(t *testing.T) {
	d, c := newDeletionCase()
	c.Backups = nil
	for id, fails := range map[string]bool{handlePrefix + "nonsense": false, handle{"vault", numberedVolume(1), numberedVolume(2)}.String(): true} {
		if err := c.deleteBackup(t.Context(), id); (err != nil) != fails || d.deleted != nil {
			t.Errorf("%s: deleted %q; error %v", id, d.deleted, err)
		}
	}
}

func TestFailedRestoreRules(t *testing.T) {
	failed := Restore{Running: true, Problem: "damage", Failed: true}
	for name, row := range map[string]struct {
		restore        Restore
		fails, deleted string
		err            error
		says           string
	}{
		"finished":                 {Restore{}, "", "", nil, ""},
		"finished after a failure": {Restore{Problem: "damage", Failed: true}, "", "", nil, ""},
		"running":                  {Restore{Running: true, Percent: 7}, "", "", driver.ErrPending, "7% done"},
		"waiting":                  {Restore{Running: true, Problem: "outage"}, "", "", driver.ErrPending, "waiting at 0%: outage"},
		"failed without a problem": {Restore{Running: true, Failed: true}, "", "", driver.ErrPending, "0% done"},
		"failed":                   {failed, "", "old", block.ErrPrecondition, "was deleted: damage"},
		"DeleteVolume fails":       {failed, "DeleteVolume", "", driver.ErrPending, "not deleted yet"},
	} {
		d, c := newDeletionCase()
		d.fails, d.with = row.fails, block.ErrIO
		err := c.restored(t.Context(), Volume{ID: numberedVolume(2), Restore: row.restore}, Backup{})
		if strings.Join(d.deleted, ", ") != row.deleted || !errors.Is(err, row.err) || !strings.Contains(fmt.Sprint(err), row.says) {
			t.Errorf("%s: deleted %q, want %q; error %v", name, d.deleted, row.deleted, err)
		}
	}
}

// formerMembers serves the snapshots of a deletionCase. Only calls about the first one fail.
type formerMembers struct {
	GroupSnapshotter
	d *deletionCase
}

func (f formerMembers) VolumeByID(ctx context.Context, id block.VolumeID) (Volume, error) {
	if second := f.d.snapshots[1]; id == second.ID {
		f.d.fails = ""
		return second, nil
	}
	return f.d.VolumeByID(ctx, id)
}

func (f formerMembers) DeleteVolume(ctx context.Context, id block.VolumeID) error {
	return f.d.DeleteVolume(ctx, id)
}

func TestFormerMemberRules(t *testing.T) {
	for name, row := range map[string]struct {
		change  func(*deletionCase)
		deleted string
		err     error
	}{
		"both are in no group":     {func(*deletionCase) {}, "old, new", nil},
		"one is in a group":        {func(d *deletionCase) { d.snapshots[0].Source.Group = "other" }, "new", nil},
		"one is a volume":          {func(d *deletionCase) { d.snapshots[0].Snapshot = false }, "new", nil},
		"one is gone":              {failingCall("VolumeByID", block.ErrNotFound), "new", nil},
		"one is deleted meanwhile": {failingCall("DeleteVolume", block.ErrNotFound), "new", nil},
		"VolumeByID fails":         {failingCall("VolumeByID", block.ErrIO), "", block.ErrIO},
		"DeleteVolume fails":       {failingCall("DeleteVolume", block.ErrInUse), "", block.ErrInUse},
	} {
		d, _ := newDeletionCase()
		row.change(d)
		listed := []string{"nonsense", d.snapshots[0].ID.String(), d.snapshots[1].ID.String()}
		err := groups{volumes: formerMembers{d: d}}.deleteFormerMembers(t.Context(), listed)
		if strings.Join(d.deleted, ", ") != row.deleted || !errors.Is(err, row.err) {
			t.Errorf("%s: deleted %q, want %q; error %v", name, d.deleted, row.deleted, err)
		}
	}
}
