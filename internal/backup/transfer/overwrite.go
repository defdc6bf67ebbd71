package transfer

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/remote"
	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// overwritePoll is the time between two looks at a restore that the cluster runs.
const overwritePoll = 250 * time.Millisecond

// Overwrite restores a backup into an existing, detached volume, whose old content stays in a new
// snapshot; see raft/metadata/LOADS.md. Repeating the call resumes an unfinished restore.
func (c Cluster) Overwrite(ctx context.Context, repo *backup.Repository, id string, v *metapb.Volume, report backup.ProgressFunc) (*metapb.Volume, error) {
	v, err := c.beginOverwrite(ctx, repo, id, v, &metapb.Load{Origin: "backup " + id + " in place"})
	if err != nil {
		return nil, err
	}
	if v.Loading() {
		_, err = c.Fill(ctx, repo, id, v, report)
	}
	if err != nil && !permanent(err) {
		c.noticef("if volume %q is incomplete, repeat the command to resume, or get the old content back with `gabion snapshot revert %s %s`",
			v.GetName(), v.GetId(), v.GetOverwrite().GetSnapshotId())
		return nil, err
	}
	return c.awaitOverwrite(ctx, v, report)
}

// OverwriteFrom is like Overwrite for a target of the servers. They run the restore, and continue
// when the caller goes away.
func (c Cluster) OverwriteFrom(ctx context.Context, target remote.Target, id string, v *metapb.Volume, report backup.ProgressFunc) (*metapb.Volume, error) {
	v, err := c.beginOverwrite(ctx, target, id, v, &metapb.Load{Target: target.Name, Backup: id})
	if err != nil {
		return nil, err
	}
	return c.awaitOverwrite(ctx, v, report)
}

func (c Cluster) beginOverwrite(ctx context.Context, repo catalogue, id string, v *metapb.Volume, load *metapb.Load) (*metapb.Volume, error) {
	b, err := restorable(ctx, repo, id, Options{})
	if err = cmp.Or(err, fits(b, v.GetSize(), v.GetPolicy())); err != nil {
		return nil, err
	}
	if b.VolumeID != v.GetId() {
		c.noticef("backup %s is of another volume, %q", id, b.VolumeName)
	}
	return call(ctx, c.API.OverwriteVolume, &metapb.OverwriteVolumeRequest{VolumeId: v.GetId(), SnapshotId: block.NewUUID().String(), Load: load})
}

// awaitOverwrite waits until a volume has the backup's content, or has been rolled back.
func (c Cluster) awaitOverwrite(ctx context.Context, begun *metapb.Volume, report backup.ProgressFunc) (*metapb.Volume, error) {
	for failure := ""; ; wait.Sleep(ctx, overwritePoll) {
		r, err := c.volume(ctx, begun.GetId())
		v := r.GetVolume()
		switch o, load := v.GetOverwrite(), v.GetLoad(); {
		case err != nil:
			return nil, err
		case o.GetSnapshotId() != begun.GetOverwrite().GetSnapshotId():
			return nil, takenOver(v)
		case load.GetSuspended():
			return nil, fmt.Errorf("%w: a quorum recovery suspended the restore of volume %q: see `gabion volume show %s`", block.ErrPrecondition, v.GetName(), v.GetId())
		case v.GetRevert().GetPending():
		case o.GetFailure() != "":
			return nil, fmt.Errorf("%w: the restore of volume %q was rolled back: %s", block.ErrPrecondition, v.GetName(), o.GetFailure())
		case !o.GetRunning():
			return v, nil
		case load.GetFailure() == "" || load.GetFailure() == failure:
		case load.GetPermanent():
			failure = load.GetFailure()
			c.noticef("waiting for the cluster to revert the volume to snapshot %s: %s", o.GetSnapshotId(), failure)
		default:
			failure = load.GetFailure()
			c.noticef("the cluster will try again: %s", failure)
		}
		if err := report(backup.Progress{Offset: v.Loaded(), Size: v.GetSize(), Data: max(v.Loaded()-begun.Loaded(), 0)}); err != nil {
			return nil, err
		}
	}
}

// differencesOf writes only the chunks in which a volume differs from a backup, so that the snapshot
// of the old content stays small.
func differencesOf(repo *backup.Repository, b backup.Backup) filler {
	return func(ctx context.Context, to *device, from int64, report backup.ProgressFunc) error {
		return repo.UpdateFrom(ctx, b.ID, mirror{to}, from, report)
	}
}
