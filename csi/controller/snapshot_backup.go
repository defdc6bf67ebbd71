package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// backupsPerTarget bounds the backups of VolumeSnapshots that run at once on one target.
const backupsPerTarget = 4

// createBackup is CreateSnapshot for a class with a backup target. It takes a local snapshot, and
// answers that it is not ready until its backup is finished.
func (c *Controller) createBackup(ctx context.Context, name, target, sourceID string) (*csispec.Snapshot, error) {
	name = localName(target, name)
	v, err := c.named(ctx, name)
	if errors.Is(err, block.ErrNotFound) {
		var b backup.Backup
		if b, err = c.finishedEarlier(ctx, name, target, sourceID); isFinished(b) {
			return describeBackup(handle{target, sourceID, snapshotOf(b)}, b), nil
		} else if err == nil {
			_, err = c.find(ctx, volume, sourceID)
		}
	}
	// A ready snapshot may be pruned at any moment, and the call would then take another.
	if err == nil && (!v.GetSnapshot() || v.GetSource().GetPending() || v.GetSource().GetVolumeId() != sourceID) {
		v, err = c.takeSnapshot(ctx, name, sourceID, localPrefix+target)
	}
	if err != nil {
		return nil, err
	}
	h := handle{target, sourceID, v.GetId()}
	finished, err := c.backUp(ctx, h)
	return describeLocal(h, v, finished), err
}

// finishedEarlier returns the backup of a local snapshot that has since been pruned, or zero. It
// also keeps a class with an unusable target from leaving snapshots behind.
func (c *Controller) finishedEarlier(ctx context.Context, name, target, sourceID string) (backup.Backup, error) {
	records, err := c.tasks.await(ctx, fmt.Sprintf("looking for an earlier backup of %q", name), func(ctx context.Context) ([]backup.Backup, error) {
		records, err := c.targets.ofVolume(ctx, target, sourceID)
		if unlessMissing(err) != nil { // the first backup starts the repository
			return nil, targetError(target, err)
		}
		return records, nil
	})
	if i := slices.IndexFunc(records, func(r backup.Backup) bool { return isFinished(r) && r.SnapshotName == name }); i >= 0 {
		return records[i], nil
	}
	return backup.Backup{}, err
}

// backUp starts or joins a backup, and reports whether it is finished.
//
// Kubernetes can delete a snapshot only after an answer without an error has told it the handle. So
// the call that starts an attempt never fails. The next one reports the failure, as ABORTED, which
// keeps Kubernetes from giving up before it has the handle.
func (c *Controller) backUp(ctx context.Context, h handle) (finished bool, err error) {
	t, started := c.tasks.start(ctx, h.String(), func(ctx context.Context) ([]backup.Backup, error) {
		done, ok := c.turns.Take(ctx, h.target)
		if !ok {
			return nil, ctx.Err()
		}
		err := c.targets.backUp(ctx, h.target, h.snapshotID)
		if done(); err != nil {
			return nil, err
		}
		c.prune(ctx, h.volumeID)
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
	h, err := parseHandle(id)
	if err != nil {
		return nil // a malformed handle names no backup
	}
	c.tasks.stop(h.String())
	local, err := c.local(ctx, h)
	if err == nil {
		err = c.deleteLocal(ctx, local.GetVolume(), local.GetAttachments())
	}
	if unlessMissing(err) != nil {
		return err
	}
	_, err = c.tasks.await(ctx, "deleting "+h.String(), func(ctx context.Context) ([]backup.Backup, error) {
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
		if r.State == backup.Unreadable {
			continue
		}
		if err := c.targets.delete(ctx, h.target, r.ID); errors.Is(err, block.ErrNotFound) { // the target has vanished
			return targetError(h.target, err)
		} else if err != nil {
			return fmt.Errorf("deleting backup %q of target %q: %w", r.ID, h.target, err)
		}
	}
	if slices.ContainsFunc(records, isFinished) {
		return nil
	}
	return firstUnreadable(h.target, records)
}

// listBackup is ListSnapshots for the handle of a backup.
func (c *Controller) listBackup(ctx context.Context, in *csispec.ListSnapshotsRequest) (*csispec.Snapshot, error) {
	h, err := parseHandle(in.GetSnapshotId())
	if err != nil {
		return nil, err
	}
	if source := in.GetSourceVolumeId(); source != "" && source != h.volumeID {
		return nil, block.ErrNotFound
	}
	r, err := c.lookUp(ctx, h, "its status")
	if errors.Is(err, block.ErrNotFound) { // the backup may not have begun
		local, err := c.local(ctx, h)
		return describeLocal(h, local.GetVolume(), false), err
	}
	return describeBackup(h, r), err
}

func describeBackup(h handle, b backup.Backup) *csispec.Snapshot {
	return &csispec.Snapshot{
		SnapshotId: h.String(), SourceVolumeId: h.volumeID, SizeBytes: restoredSize(b),
		CreationTime: timestamppb.New(b.TakenAt), ReadyToUse: isFinished(b),
	}
}

// describeLocal describes a backup by its local snapshot.
func describeLocal(h handle, local *metapb.Volume, finished bool) *csispec.Snapshot {
	s := describeSnapshot(local)
	s.SnapshotId, s.ReadyToUse = h.String(), finished
	return s
}

const (
	// localPrefix begins the name of the local snapshot that a VolumeSnapshot's backup reads. The
	// servers let the controller delete only backups of such snapshots.
	localPrefix = "csi-backup:"
	// jobConsumerPrefix begins the name under which a backup job attaches a snapshot.
	jobConsumerPrefix = "gabion-backup-"
)

func localName(target, name string) string { return localPrefix + target + ":" + name }

// targetOf returns the target of a backup's local snapshot, and "" for any other snapshot.
func targetOf(v *metapb.Volume) string {
	rest, ours := strings.CutPrefix(v.GetName(), localPrefix)
	if target, _, found := strings.Cut(rest, ":"); ours && found {
		return target
	}
	return ""
}

// local returns a handle's local snapshot, or ErrNotFound.
func (c *Controller) local(ctx context.Context, h handle) (*metapb.GetVolumeResponse, error) {
	r, err := c.get(ctx, snapshot, h.snapshotID)
	if v := r.GetVolume(); err == nil && (targetOf(v) != h.target || v.GetSource().GetVolumeId() != h.volumeID) {
		return nil, fmt.Errorf("%w: snapshot %q was not taken for %s", block.ErrNotFound, v.GetName(), h)
	}
	return r, err
}

// deleteLocal deletes a local snapshot, and the attachment that a killed job may have left.
func (c *Controller) deleteLocal(ctx context.Context, v *metapb.Volume, attachments []*metapb.Attachment) error {
	for _, node := range nodesOf(v, attachments) {
		if strings.HasPrefix(node, jobConsumerPrefix) {
			if _, err := c.api.Detach(ctx, &metapb.DetachRequest{Volume: byID(v.GetId()), Node: node}); err != nil {
				return err
			}
		}
	}
	return c.delete(ctx, v)
}

// prune deletes a volume's local snapshots whose backups are finished. While the volume exists, the
// newest for each target stays unless it becomes a baseline, so that the next backup reads only the
// changes. After an error a snapshot stays until the next prune, or until its VolumeSnapshot is deleted.
func (c *Controller) prune(ctx context.Context, sourceID string) {
	_, err := c.api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: byID(sourceID)})
	keepNewest := !errors.Is(err, block.ErrNotFound)
	byTarget, attachments := c.locals(ctx, sourceID)
	for target, list := range byTarget {
		backups, err := c.targets.ofVolume(ctx, target, sourceID)
		if err != nil {
			continue
		}
		backup.Sort(backups)
		rank := func(v *metapb.Volume) int {
			return slices.IndexFunc(backups, func(b backup.Backup) bool { return isFinished(b) && snapshotOf(b) == v.GetId() })
		}
		list = slices.DeleteFunc(list, func(v *metapb.Volume) bool { return rank(v) < 0 })
		slices.SortFunc(list, func(a, b *metapb.Volume) int { return rank(b) - rank(a) })
		for i, v := range list {
			if i > 0 || !keepNewest || c.makeBaseline(ctx, v) {
				_ = c.deleteLocal(ctx, v, attachments)
			}
		}
	}
}

// makeBaseline reports whether the volume's change records have taken the place of a local snapshot.
func (c *Controller) makeBaseline(ctx context.Context, v *metapb.Volume) bool {
	if !v.ServesAsBaseline() {
		return false
	}
	_, err := c.api.ReleaseSnapshot(ctx, &metapb.ReleaseSnapshotRequest{SnapshotId: v.GetId()})
	return err == nil
}

// locals returns a volume's local snapshots by target, as far as they can be listed.
func (c *Controller) locals(ctx context.Context, sourceID string) (byTarget map[string][]*metapb.Volume, attachments []*metapb.Attachment) {
	byTarget = map[string][]*metapb.Volume{}
	_ = apiclient.VolumePages(ctx, c.api, &metapb.ListVolumesRequest{Snapshots: true, SourceId: sourceID}, func(page *metapb.ListVolumesResponse) {
		attachments = append(attachments, page.GetAttachments()...)
		for _, v := range page.GetVolumes() {
			if target := targetOf(v); target != "" {
				byTarget[target] = append(byTarget[target], v)
			}
		}
	})
	return byTarget, attachments
}

// pruneDeleted prunes the snapshots of a deleted volume. No target can hold up the deletion, so the
// work goes on in the background if it is slow.
func (c *Controller) pruneDeleted(ctx context.Context, sourceID string) {
	key := "pruning " + sourceID
	c.tasks.stop(key) // an earlier attempt may have ended without success
	_, _ = c.tasks.await(ctx, key, func(ctx context.Context) ([]backup.Backup, error) {
		c.prune(ctx, sourceID)
		return nil, nil
	})
}
