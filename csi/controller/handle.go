package controller

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const handlePrefix = "backup:"

// handle is the CSI id of a snapshot that is a backup. It is known before the backup has an id, and
// suffices to find the backup from any cluster. With a target's name of at most 32 bytes, it is
// within the 128 bytes of a CSI id.
type handle struct {
	target, volumeID, snapshotID string
}

func (h handle) String() string {
	return fmt.Sprintf("%s%s:%s:%s", handlePrefix, h.target, h.volumeID, h.snapshotID)
}

func isHandle(id string) bool { return strings.HasPrefix(id, handlePrefix) }

// parseHandle is like parseID: a malformed handle names no object.
func parseHandle(id string) (handle, error) {
	if parts := strings.Split(id, ":"); len(parts) == 4 && metapb.ValidateBackupTarget(parts[1]) == nil {
		volumeID, volumeErr := parseID(volume, parts[2])
		snapshotID, snapshotErr := parseID(snapshot, parts[3])
		if volumeErr == nil && snapshotErr == nil {
			return handle{parts[1], volumeID, snapshotID}, nil
		}
	}
	return handle{}, fmt.Errorf("%w: there is no snapshot %.140q: the handle of a backup is %sTARGET:VOLUME_ID:SNAPSHOT_ID, with the ids from `gabion backup list --target TARGET -o json`",
		block.ErrNotFound, id, handlePrefix)
}

// records returns the backups that may be the handle's. There are several if one could not resume.
func (c *Controller) records(ctx context.Context, h handle) ([]backup.Backup, error) {
	records, err := c.targets.ofVolume(ctx, h.target, h.volumeID)
	if err != nil {
		return nil, targetError(h.target, err)
	}
	return slices.DeleteFunc(records, func(r backup.Backup) bool { return r.State != backup.Unreadable && snapshotOf(r) != h.snapshotID }), nil
}

// lookUp returns a handle's backup, a finished one if possible. The purpose keeps the results of
// different callers apart.
func (c *Controller) lookUp(ctx context.Context, h handle, purpose string) (backup.Backup, error) {
	records, err := c.tasks.await(ctx, fmt.Sprintf("looking up %s for %s", h, purpose), func(ctx context.Context) ([]backup.Backup, error) {
		return c.records(ctx, h)
	})
	if err != nil {
		return backup.Backup{}, err
	}
	for _, r := range slices.Backward(records) {
		if isFinished(r) {
			return r, nil
		}
	}
	if err := firstUnreadable(h.target, records); err != nil {
		return backup.Backup{}, err
	}
	if len(records) == 0 {
		return backup.Backup{}, fmt.Errorf("%w: target %q has no backup of snapshot %s: see `gabion backup list --volume %s --target %[2]s`", block.ErrNotFound, h.target, h.snapshotID, h.volumeID)
	}
	return records[0], nil
}
