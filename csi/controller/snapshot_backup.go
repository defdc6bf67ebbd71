package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// createBackup is CreateSnapshot for a class with a backup target. It takes a local snapshot, and
// answers that it is not ready until its backup is finished.
func (c *Controller) createBackup(ctx context.Context, name, target string, source block.VolumeID) (*csispec.Snapshot, error) {
	name = localName(target, name)
	_, err := c.volumes.VolumeByName(ctx, name)
	if errors.Is(err, block.ErrNotFound) {
		var r BackupRecord
		if r, err = c.finishedEarlier(ctx, name, target, source); r.Finished {
			return describeBackup(handle{target, source, r.Snapshot}, r), nil
		} else if err == nil {
			_, err = c.find(ctx, volume, source.String())
		}
	}
	if err != nil {
		return nil, err
	}
	v, err := c.volumes.CreateVolume(ctx, Wish{Name: name, Source: source, Snapshot: true})
	if err != nil {
		return nil, err
	}
	h := handle{target, source, v.ID}
	finished, err := c.backUp(ctx, h)
	if err != nil {
		return nil, err
	}
	return describeBackup(h, BackupRecord{Finished: finished, Size: v.Size, TakenAt: v.Source.TakenAt}), nil
}

// finishedEarlier returns the backup of a local snapshot that has since been pruned, or zero. It
// also keeps a class with an unusable target from leaving snapshots behind.
func (c *Controller) finishedEarlier(ctx context.Context, name, target string, source block.VolumeID) (BackupRecord, error) {
	records, err := c.tasks.await(ctx, fmt.Sprintf("looking for an earlier backup of %q", name), func(ctx context.Context) ([]BackupRecord, error) {
		records, err := c.Backups.OfVolume(ctx, target, source)
		if err != nil && !errors.Is(err, block.ErrNotFound) { // the first backup starts the repository
			return nil, targetError(target, err)
		}
		return records, nil
	})
	if i := slices.IndexFunc(records, func(r BackupRecord) bool { return r.Finished && r.SnapshotName == name }); i >= 0 {
		return records[i], nil
	}
	return BackupRecord{}, err
}

// backUp starts or joins a backup, and reports whether it is finished.
//
// Kubernetes can delete a snapshot only after an answer without an error has told it the handle. So
// the call that starts an attempt never fails. The next one reports the failure, as ABORTED, which
// keeps Kubernetes from giving up before it has the handle.
func (c *Controller) backUp(ctx context.Context, h handle) (finished bool, err error) {
	t, started := c.tasks.start(ctx, h.String(), func(ctx context.Context) ([]BackupRecord, error) {
		err := c.turns.run(ctx, h.target, func() error { return c.Backups.BackUp(ctx, h.target, h.snapshot) })
		if err != nil {
			return nil, err
		}
		c.prune(ctx, h.volume)
		return nil, nil
	})
	if !t.ended(ctx) || started && t.err != nil {
		return false, nil
	}
	c.tasks.forget(h.String(), t)
	if t.err != nil {
		return false, text.Error(driver.ErrPending, fmt.Sprintf("the backup to target %q failed, and will be resumed: %v", h.target, t.err))
	}
	return true, nil
}

// deleteBackup is DeleteSnapshot for a backup. The local snapshot goes first, so that the backup
// cannot resume, and so that a target's minimum age pins no space in the cluster.
func (c *Controller) deleteBackup(ctx context.Context, id string) error {
	h, err := c.parseHandle(id)
	if errors.Is(err, block.ErrNotFound) {
		return nil
	} else if err != nil {
		return err
	}
	c.tasks.stop(h.String())
	v, err := c.local(ctx, h)
	if err == nil {
		err = c.deleteLocal(ctx, v)
	}
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	_, err = c.tasks.await(ctx, "deleting "+h.String(), func(ctx context.Context) ([]BackupRecord, error) {
		return nil, c.deleteRecords(ctx, h)
	})
	return err
}

func (c *Controller) deleteRecords(ctx context.Context, h handle) error {
	records, err := c.records(ctx, h)
	if err != nil {
		return err
	}
	for _, r := range records {
		if r.Unreadable {
			continue
		}
		b := Backup{Target: h.target, ID: r.ID}
		if err := c.Backups.Delete(ctx, b); errors.Is(err, block.ErrNotFound) { // the target has vanished
			return targetError(h.target, err)
		} else if err != nil {
			return fmt.Errorf("deleting %s: %w", b, err)
		}
	}
	if slices.ContainsFunc(records, func(r BackupRecord) bool { return r.Finished }) {
		return nil
	}
	return firstUnreadable(h.target, records)
}

// listBackup is ListSnapshots for the handle of a backup.
func (c *Controller) listBackup(ctx context.Context, in *csispec.ListSnapshotsRequest) (*csispec.Snapshot, error) {
	h, err := c.parseHandle(in.GetSnapshotId())
	if err != nil {
		return nil, err
	}
	if source := in.GetSourceVolumeId(); source != "" && source != h.volume.String() {
		return nil, block.ErrNotFound
	}
	r, err := c.lookUp(ctx, h, "its status")
	if errors.Is(err, block.ErrNotFound) { // the backup may not have begun
		var v Volume
		v, err = c.local(ctx, h)
		r = BackupRecord{Size: v.Size, TakenAt: v.Source.TakenAt}
	}
	return describeBackup(h, r), err
}

func describeBackup(h handle, r BackupRecord) *csispec.Snapshot {
	return &csispec.Snapshot{
		SnapshotId: h.String(), SourceVolumeId: h.volume.String(), SizeBytes: r.Size,
		CreationTime: timestamppb.New(r.TakenAt), ReadyToUse: r.Finished,
	}
}
