package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// deletionCase is a cluster and the target "vault". It records deletions, and fails one kind of call.
// Its volume has the local snapshots old and new, each with a finished backup of the same name.
type deletionCase struct {
	metapb.MetadataClient
	targets
	snapshots   []*metapb.Volume
	attachments []*metapb.Attachment
	records     []backup.Backup
	fails       string
	with        error
	deleted     []string
}

func numberedVolume(n byte) string { return block.UUID{n}.String() }

func newDeletionCase() (*deletionCase, *Controller) {
	d := &deletionCase{}
	for i, name := range []string{"old", "new"} {
		s := &metapb.Volume{Id: numberedVolume(byte(i + 2)), Name: localName("vault", name), Snapshot: true}
		s.Source = &metapb.Source{VolumeId: numberedVolume(1), TakenAt: int64(i)}
		d.snapshots = append(d.snapshots, s)
		d.records = append(d.records, backup.Backup{ID: name, State: backup.Finished, Snapshot: backup.Snapshot{SnapshotID: s.Id + "@1"}})
	}
	c := New(d)
	c.targets = d
	return d, c
}

// attachOld attaches the older snapshot.
func (d *deletionCase) attachOld(nodes ...string) {
	for _, node := range nodes {
		d.attachments = append(d.attachments, &metapb.Attachment{VolumeId: d.snapshots[0].Id, Node: node})
	}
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

func (d *deletionCase) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	return &metapb.GetVolumeResponse{Volume: d.snapshots[0], Attachments: d.attachments}, d.answer("GetVolume")
}

func (d *deletionCase) ListVolumes(context.Context, *metapb.ListVolumesRequest, ...grpc.CallOption) (*metapb.ListVolumesResponse, error) {
	return &metapb.ListVolumesResponse{Volumes: d.snapshots, Attachments: d.attachments}, d.answer("ListVolumes")
}

func (d *deletionCase) Detach(context.Context, *metapb.DetachRequest, ...grpc.CallOption) (*metapb.DetachResponse, error) {
	return nil, d.answer("Detach", "attachment")
}

func (d *deletionCase) DeleteVolume(_ context.Context, in *metapb.DeleteVolumeRequest, _ ...grpc.CallOption) (*metapb.DeleteVolumeResponse, error) {
	return nil, d.answer("DeleteVolume", map[string]string{numberedVolume(2): "old", numberedVolume(3): "new"}[in.Volume.Id])
}

func (d *deletionCase) ofVolume(context.Context, string, string) ([]backup.Backup, error) {
	return d.records, d.answer("OfVolume")
}

func (d *deletionCase) delete(_ context.Context, _, id string) error {
	return d.answer("Delete", "backup "+id)
}

func TestPruneRules(t *testing.T) {
	gone := failingCall("GetVolume", block.ErrNotFound)
	job := func(d *deletionCase) { d.attachOld(jobConsumerPrefix+"1", "worker") }
	for name, row := range map[string]struct {
		change  func(*deletionCase)
		deleted string
	}{
		"the volume exists":        {func(*deletionCase) {}, "old"},
		"the volume is deleted":    {gone, "new, old"},
		"the listing is unsorted":  {func(d *deletionCase) { d.records[1].TakenAt = time.Unix(1, 0); slices.Reverse(d.records) }, "old"},
		"a backup is unfinished":   {func(d *deletionCase) { d.records[1].State = backup.Unfinished }, ""},
		"a snapshot has no backup": {func(d *deletionCase) { d.records = d.records[1:] }, ""},
		"another target":           {func(d *deletionCase) { d.snapshots[0].Name = localName("other", "old") }, ""},
		"a user's snapshots": {func(d *deletionCase) {
			gone(d)
			d.snapshots[0].Name, d.snapshots[1].Name = "vault:old", localPrefix+"new"
		}, ""},
		"a job was killed":  {job, "attachment, old"},
		"Detach fails":      {func(d *deletionCase) { job(d); failingCall("Detach", block.ErrIO)(d) }, ""},
		"GetVolume fails":   {failingCall("GetVolume", block.ErrIO), "old"},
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
	h := handle{target: "vault", volumeID: numberedVolume(1), snapshotID: numberedVolume(2)}
	for name, row := range map[string]struct {
		change  func(*deletionCase)
		deleted string
		fails   bool
	}{
		"no exception":                 {func(*deletionCase) {}, "old, backup old", false},
		"the snapshot is pruned":       {failingCall("GetVolume", block.ErrNotFound), "backup old", false},
		"the snapshot is a user's":     {func(d *deletionCase) { d.snapshots[0].Name = "mine" }, "backup old", false},
		"it is of another volume":      {func(d *deletionCase) { d.snapshots[0].Source.VolumeId = numberedVolume(9) }, "backup old", false},
		"another backup is unreadable": {func(d *deletionCase) { d.records[1] = backup.Backup{State: backup.Unreadable} }, "old, backup old", false},
		"its backup is unreadable":     {func(d *deletionCase) { d.records[0] = backup.Backup{State: backup.Unreadable} }, "old", true},
		"a job cannot be detached": {func(d *deletionCase) {
			d.attachOld(jobConsumerPrefix)
			d.fails, d.with = "Detach", block.ErrIO
		}, "", true},
		"GetVolume fails":         {func(d *deletionCase) { d.snapshots[0], d.fails, d.with = nil, "GetVolume", block.ErrIO }, "", true},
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
	if err := c.deleteBackup(t.Context(), handlePrefix+"nonsense"); err != nil || d.deleted != nil {
		t.Errorf("deleted %q; error %v", d.deleted, err)
	}
}

func TestFailedRestoreRules(t *testing.T) {
	failed := &metapb.Load{Failure: "damage", Permanent: true}
	for name, row := range map[string]struct {
		load           *metapb.Load
		fails, deleted string
		err            error
		says           string
	}{
		"finished":                 {nil, "", "", nil, ""},
		"finished after a failure": {&metapb.Load{Finished: true, Failure: "damage", Permanent: true}, "", "", nil, ""},
		"running":                  {&metapb.Load{Offset: 7}, "", "", driver.ErrPending, "7% done"},
		"waiting":                  {&metapb.Load{Failure: "outage"}, "", "", driver.ErrPending, "waiting at 0%: outage"},
		"failed without a problem": {&metapb.Load{Permanent: true}, "", "", driver.ErrPending, "0% done"},
		"failed":                   {failed, "", "old", block.ErrPrecondition, "was deleted: damage"},
		"failed, then suspended":   {&metapb.Load{Failure: "damage", Permanent: true, Suspended: true}, "", "", driver.ErrPending, "quorum recovery"},
		"DeleteVolume fails":       {failed, "DeleteVolume", "", driver.ErrPending, "not deleted yet"},
	} {
		d, c := newDeletionCase()
		d.fails, d.with = row.fails, block.ErrIO
		err := c.restored(t.Context(), &metapb.Volume{Id: numberedVolume(2), Size: 100, Load: row.load}, nil)
		if strings.Join(d.deleted, ", ") != row.deleted || !errors.Is(err, row.err) || !strings.Contains(fmt.Sprint(err), row.says) {
			t.Errorf("%s: deleted %q, want %q; error %v", name, d.deleted, row.deleted, err)
		}
	}
}

// formerMembers serves the snapshots of a deletionCase. Only calls about the first one fail.
type formerMembers struct{ *deletionCase }

func (f formerMembers) GetVolume(ctx context.Context, in *metapb.GetVolumeRequest, _ ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	if second := f.snapshots[1]; in.Volume.Id == second.Id {
		f.fails = ""
		return &metapb.GetVolumeResponse{Volume: second}, nil
	}
	return f.deletionCase.GetVolume(ctx, in)
}

func TestFormerMemberRules(t *testing.T) {
	for name, row := range map[string]struct {
		change  func(*deletionCase)
		deleted string
		err     error
	}{
		"both are in no group":     {func(*deletionCase) {}, "old, new", nil},
		"one is in a group":        {func(d *deletionCase) { d.snapshots[0].Source.Group = &metapb.SnapshotGroup{Id: "other"} }, "new", nil},
		"one is a volume":          {func(d *deletionCase) { d.snapshots[0].Snapshot = false }, "new", nil},
		"one is gone":              {failingCall("GetVolume", block.ErrNotFound), "new", nil},
		"one is deleted meanwhile": {failingCall("DeleteVolume", block.ErrNotFound), "new", nil},
		"GetVolume fails":          {failingCall("GetVolume", block.ErrIO), "", block.ErrIO},
		"DeleteVolume fails":       {failingCall("DeleteVolume", block.ErrInUse), "", block.ErrInUse},
	} {
		d, _ := newDeletionCase()
		row.change(d)
		listed := []string{"nonsense", d.snapshots[0].Id, d.snapshots[1].Id}
		err := New(formerMembers{d}).deleteFormerMembers(t.Context(), listed)
		if strings.Join(d.deleted, ", ") != row.deleted || !errors.Is(err, row.err) {
			t.Errorf("%s: deleted %q, want %q; error %v", name, d.deleted, row.deleted, err)
		}
	}
}
