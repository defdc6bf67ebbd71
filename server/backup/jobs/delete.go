package jobs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// csiSnapshotPrefix begins the names of the snapshots that the CSI controller backs up.
const csiSnapshotPrefix = "csi-backup:"

// delete runs a deletion. If the backup is not found, it only frees what an earlier deletion has
// left: the absence may be false, and the backup has passed no check.
func (s *Server) delete(ctx context.Context, t Target, job *metapb.BackupJob_Delete, r *reporter) error {
	id, onlyCSI := strings.CutPrefix(job.GetBackupId(), remote.CSIBackupPrefix)
	remove := t.Delete
	if err := s.checkDelete(ctx, t, id, onlyCSI); errors.Is(err, block.ErrNotFound) {
		remove = t.Collect
	} else if err != nil {
		return err
	}
	freed, err := remove(ctx, id, func(f backup.Freed) {
		if r.due() {
			_ = r.freed(f) // a broken stream also ends ctx
		}
	})
	return cmp.Or(r.freed(freed), err)
}

// confirmed is Get, but checks an unfinished backup against the listings. A finished one looks
// unfinished while the target denies that it has the manifest.
func (t Target) confirmed(ctx context.Context, id string) (backup.Backup, error) {
	b, err := t.Get(ctx, id)
	if err != nil || b.State != backup.Unfinished {
		return b, err
	}
	list, err := t.List(ctx, b.VolumeID)
	if i := slices.IndexFunc(list, func(listed backup.Backup) bool { return listed.ID == b.ID }); i >= 0 {
		return list[i], nil
	}
	return b, cmp.Or(err, fmt.Errorf("%w: target %q no longer lists backup %s: try again", block.ErrUnavailable, t.Name, b.ID))
}

// checkDelete holds a caller of the API to the limits of retention, so that access to the cluster
// does not suffice to destroy its recent backups.
func (s *Server) checkDelete(ctx context.Context, t Target, id string, onlyCSI bool) error {
	b, err := t.confirmed(ctx, id)
	if err != nil {
		return err
	}
	target, needs, tooYoung := t.Name, "", t.checkAge(b, AgeIn(s.View(), time.Now()))
	if tooYoung != nil { // the servers would refuse the suggested command too
		target, needs = t.Location, " and the target's credentials"
	}
	remedy := fmt.Sprintf("set deletionPolicy: Retain, or remove it with `gabion backup delete %s --target %s`%s", b.ID, text.ShellWord(target), needs)
	if onlyCSI && !strings.HasPrefix(b.SnapshotName, csiSnapshotPrefix) {
		return fmt.Errorf("%w: backup %s was not made for a VolumeSnapshot: %s", block.ErrPermission, b.ID, remedy)
	}
	if onlyCSI && b.ClusterID != s.View().Cluster().GetClusterId() {
		return fmt.Errorf("%w: backup %s was made by another cluster, %s: %s", block.ErrPermission, b.ID, b.ClusterID, remedy)
	}
	if v := Restoring(s.View(), b.ID); v != nil {
		return fmt.Errorf("%w: volume %q is being restored from backup %s: let the restore finish, or delete and purge the volume", block.ErrInUse, v.GetName(), b.ID)
	}
	return tooYoung
}

// Restoring returns a volume that is being filled with a backup, or nil.
func Restoring(v *metadata.View, id string) *metapb.Volume {
	for vol := range v.Restoring() {
		if vol.GetLoad().BackupID() == id {
			return vol
		}
	}
	return nil
}

// Age returns the age of a backup.
type Age func(backup.Backup) time.Duration

// AgeIn returns ages by a cluster's clock record. The leader and the worker each date a backup, so
// the least age counts.
func AgeIn(v *metadata.View, now time.Time) Age {
	clock := v.Settings().GetClock()
	return func(b backup.Backup) time.Duration {
		return min(clock.Age(b.TakenAt, now), clock.Age(b.StartedAt, now), clock.Age(b.FinishedAt, now))
	}
}

// checkAge refuses a backup that the target's minimum age protects, or may protect.
func (t Target) checkAge(b backup.Backup, age Age) error {
	var cause string
	switch {
	case t.MinAge == 0 || b.State == backup.Unfinished:
		return nil
	case b.State == backup.Unreadable:
		cause = "is unreadable, so it may be"
	case age(b) < t.MinAge:
		cause = "is"
	default:
		return nil
	}
	return fmt.Errorf("%w: backup %s %s younger than the min-age of target %q: to delete it anyway, use --target %s with the target's credentials",
		block.ErrPrecondition, b.ID, cause, t.Name, t.Location)
}
