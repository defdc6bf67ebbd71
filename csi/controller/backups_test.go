package controller

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// slowTarget is a target whose backups and listings of claims wait for their outcome.
type slowTarget struct {
	targets
	outcome chan error
	records []backup.Backup
}

func (s slowTarget) wait(ctx context.Context) error {
	select {
	case err := <-s.outcome:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s slowTarget) backUp(ctx context.Context, _, _ string) error { return s.wait(ctx) }

func (s slowTarget) search(ctx context.Context, _, _, _ string) ([]backup.Backup, error) {
	return s.records, s.wait(ctx)
}

func (s slowTarget) ofVolume(context.Context, string, string) ([]backup.Backup, error) {
	return s.records, nil
}

func TestListingOutlastsItsCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		service := &restoringCluster{cluster: newCluster()}
		target := slowTarget{outcome: make(chan error), records: []backup.Backup{{
			ID: "b7", State: backup.Finished, Snapshot: backup.Snapshot{Size: 20 << 30, BlockSize: 512, ClaimNamespace: "shop", ClaimName: "data"},
		}}}
		c, in := New(service), restoreRequest(map[string]string{"restore-backup": "latest"})
		c.targets = target
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := c.CreateVolume(ctx, in); !errors.Is(err, driver.ErrPending) || len(service.volumes) > 0 {
			t.Fatalf("got %v and %d volumes", err, len(service.volumes))
		}
		target.outcome <- nil
		size := testkit.Must(c.CreateVolume(t.Context(), in)).GetVolume().GetCapacityBytes()
		v := service.named("v")
		if service.asked.Backup != "b7" || size != 20<<30 || v.Policy.BlockSize != 512 {
			t.Errorf("restored %v into %+v", service.asked, v)
		}
	})
}

func backupRequest(t *testing.T, c *Controller) *csispec.CreateSnapshotRequest {
	v := testkit.Must(c.CreateVolume(t.Context(), &csispec.CreateVolumeRequest{Name: "v", VolumeCapabilities: caps(raw(writer))}))
	return &csispec.CreateSnapshotRequest{Name: "s", SourceVolumeId: v.GetVolume().GetVolumeId(), Parameters: map[string]string{"backupTarget": "vault"}}
}

func TestBackupIsReadyOnlyWhenFinished(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, target := New(newCluster()), slowTarget{outcome: make(chan error, 1)}
		c.targets = target
		in, handles := backupRequest(t, c), map[string]bool{}
		expect := func(ready bool, want error) {
			t.Helper()
			r, err := c.CreateSnapshot(t.Context(), in)
			if !errors.Is(err, want) || r.GetSnapshot().GetReadyToUse() != ready {
				t.Fatalf("got %v, %v", r, err)
			}
			if err == nil {
				handles[r.GetSnapshot().GetSnapshotId()] = true
			}
		}
		target.outcome <- block.ErrPermission
		expect(false, nil) // Kubernetes needs the handle, even if every attempt fails at once
		expect(false, driver.ErrPending)
		expect(false, nil)
		expect(false, nil)
		target.outcome <- nil
		expect(true, nil)
		if len(handles) != 1 {
			t.Errorf("the handles are %v", handles)
		}
	})
}

// The bubble also fails the test if the backup's goroutine remains.
func TestDeletionEndsARunningBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		service := newCluster()
		c := New(service)
		c.targets = slowTarget{}
		id := testkit.Must(c.CreateSnapshot(t.Context(), backupRequest(t, c))).GetSnapshot().GetSnapshotId()
		listed := testkit.Must(c.ListSnapshots(t.Context(), &csispec.ListSnapshotsRequest{SnapshotId: id})).GetEntries()
		if len(listed) != 1 || listed[0].GetSnapshot().GetReadyToUse() {
			t.Errorf("listed %v", listed)
		}
		service.attachments = []*metapb.Attachment{{VolumeId: service.named(localName("vault", "s")).Id, Node: jobConsumerPrefix + "killed"}}
		if _, err := c.DeleteSnapshot(t.Context(), &csispec.DeleteSnapshotRequest{SnapshotId: id}); err != nil || len(service.volumes) != 1 {
			t.Errorf("got %v and %d volumes", err, len(service.volumes))
		}
	})
}

func TestUnreadableBackupIsNotTakenForDeleted(t *testing.T) {
	c := New(newCluster())
	c.targets = slowTarget{records: []backup.Backup{{ID: "x0", State: backup.Unreadable}}}
	id := handle{"vault", block.NewUUID().String(), block.NewUUID().String()}.String()
	_, deleteErr := c.DeleteSnapshot(t.Context(), &csispec.DeleteSnapshotRequest{SnapshotId: id})
	_, listErr := c.ListSnapshots(t.Context(), &csispec.ListSnapshotsRequest{SnapshotId: id})
	if !errors.Is(deleteErr, block.ErrPrecondition) || !errors.Is(listErr, block.ErrPrecondition) {
		t.Errorf("got %v and %v", deleteErr, listErr)
	}
}

func TestSnapshotTargetFitsAHandle(t *testing.T) {
	tooLong := strings.Repeat("a", 129-len(handle{"", numberedVolume(1), numberedVolume(2)}.String()))
	for value, valid := range map[string]bool{" Vault": true, tooLong: false, "": false, "a:b": false} {
		if _, err := snapshotTarget(map[string]string{"backup-target": value}); valid == errors.Is(err, block.ErrInvalid) {
			t.Errorf("%q: got %v", value, err)
		}
	}
}
