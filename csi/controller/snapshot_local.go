package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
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
func targetOf(v Volume) string {
	rest, ours := strings.CutPrefix(v.Name, localPrefix)
	if target, _, found := strings.Cut(rest, ":"); ours && found {
		return target
	}
	return ""
}

// local returns a handle's local snapshot, or ErrNotFound.
func (c *Controller) local(ctx context.Context, h handle) (Volume, error) {
	v, err := c.find(ctx, snapshot, h.snapshot.String())
	if err == nil && (targetOf(v) != h.target || v.Source.Volume != h.volume) {
		return Volume{}, fmt.Errorf("%w: snapshot %q was not taken for %s", block.ErrNotFound, v.Name, h)
	}
	return v, err
}

// deleteLocal deletes a local snapshot, and the attachment that a killed job may have left.
func (c *Controller) deleteLocal(ctx context.Context, v Volume) error {
	for _, node := range v.Nodes {
		if strings.HasPrefix(node, jobConsumerPrefix) {
			if err := c.volumes.Detach(ctx, v.ID, node); err != nil {
				return err
			}
		}
	}
	return c.volumes.DeleteVolume(ctx, v.ID)
}

// prune deletes a volume's local snapshots whose backups are finished. While the volume exists, the
// newest for each target stays, so that the next backup reads only the changes. After an error a
// snapshot stays until the next prune, or until its VolumeSnapshot is deleted.
func (c *Controller) prune(ctx context.Context, source block.VolumeID) {
	_, err := c.volumes.VolumeByID(ctx, source)
	keepNewest := !errors.Is(err, block.ErrNotFound)
	for target, list := range c.locals(ctx, source) {
		records, err := c.Backups.OfVolume(ctx, target, source)
		if err != nil {
			continue
		}
		succession.Sort(records, func(r BackupRecord) succession.Moment { return r.inHistory().Moment })
		rank := func(v Volume) int {
			return slices.IndexFunc(records, func(r BackupRecord) bool { return r.Finished && r.Snapshot == v.ID })
		}
		list = slices.DeleteFunc(list, func(v Volume) bool { return rank(v) < 0 })
		slices.SortFunc(list, func(a, b Volume) int { return rank(b) - rank(a) })
		for i, v := range list {
			if i > 0 || !keepNewest {
				_ = c.deleteLocal(ctx, v)
			}
		}
	}
}

// locals returns a volume's local snapshots by target, as far as they can be listed.
func (c *Controller) locals(ctx context.Context, source block.VolumeID) map[string][]Volume {
	byTarget := map[string][]Volume{}
	for q := (Query{Snapshots: true, Source: source}); ; {
		page, err := c.volumes.ListVolumes(ctx, q)
		for _, v := range page.Volumes {
			if target := targetOf(v); target != "" {
				byTarget[target] = append(byTarget[target], v)
			}
		}
		if q.Token = page.Next; err != nil || q.Token == "" {
			return byTarget
		}
	}
}

// pruneDeleted prunes the snapshots of a deleted volume. No target can hold up the deletion, so the
// work goes on in the background if it is slow.
func (c *Controller) pruneDeleted(ctx context.Context, source block.VolumeID) {
	key := "pruning " + source.String()
	c.tasks.stop(key) // an earlier attempt may have ended without success
	_, _ = c.tasks.await(ctx, key, func(ctx context.Context) ([]BackupRecord, error) {
		c.prune(ctx, source)
		return nil, nil
	})
}
