package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
