package controller

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// targets are the servers' backup targets. A call may outlast the CSI request that began it, and
// ends at the latest when the connection to the metadata service is closed.
type targets interface {
	// ofVolume returns the backups that may be of a volume. ErrNotFound means that the target is
	// defined, and shows no repository.
	ofVolume(ctx context.Context, target, volumeID string) ([]backup.Backup, error)
	// search returns the backups from which backup.History selects those of a claim. Unless
	// repository is empty, it fails if the target holds another repository, and names that one.
	search(ctx context.Context, target, repository, claim string) ([]backup.Backup, error)
	// backUp backs up a snapshot. Repeating the call resumes the backup, or finds it finished.
	backUp(ctx context.Context, target, snapshotID string) error
	// delete deletes a backup that this cluster made for a VolumeSnapshot, and refuses any other.
	delete(ctx context.Context, target, backupID string) error
}

// remoteTargets reaches the targets through jobs that the servers run.
type remoteTargets struct{ api metapb.MetadataClient }

func (r remoteTargets) ofVolume(ctx context.Context, target, volumeID string) ([]backup.Backup, error) {
	t := remote.Target{API: r.api, Name: target}
	list, err := t.Find(ctx, remote.VolumeIDPrefix+volumeID)
	if errors.Is(err, block.ErrNotFound) {
		if _, err := t.Locate(ctx); err != nil {
			return nil, fmt.Errorf("%w: %v", block.ErrPrecondition, err)
		}
	}
	return list, err
}

func (r remoteTargets) search(ctx context.Context, target, repository, claim string) ([]backup.Backup, error) {
	return remote.Target{API: r.api, Name: target, Repository: repository}.Search(ctx, claim)
}

func (r remoteTargets) backUp(ctx context.Context, target, snapshotID string) error {
	_, err := remote.Target{API: r.api, Name: target}.BackUp(ctx, &metapb.BackupJob_Create{VolumeId: snapshotID}, nil)
	return err
}

func (r remoteTargets) delete(ctx context.Context, target, backupID string) error {
	_, err := remote.Target{API: r.api, Name: target}.Delete(ctx, remote.CSIBackupPrefix+backupID, nil)
	return err
}

func isFinished(b backup.Backup) bool { return b.State == backup.Finished }

// snapshotOf returns the id of a backup's snapshot, without the cache epoch.
func snapshotOf(b backup.Backup) string {
	id, _, _ := strings.Cut(b.SnapshotID, "@")
	return id
}

// restoredSize returns the usable size of a backup's volume.
func restoredSize(b backup.Backup) int64 {
	return (&metapb.Policy{Encrypted: b.Encrypted}).UsableSize(b.Size)
}

// targetError reports that a target's backups are unknown. It hides the cause's sentinel, so that no
// caller takes a missing target for a missing backup.
func targetError(target string, cause error) error {
	return fmt.Errorf("%w: the backups of target %q cannot be listed: %v", block.ErrPrecondition, target, cause)
}

// firstUnreadable returns an error if any backup is unreadable, because it may be the one sought.
func firstUnreadable(target string, list []backup.Backup) error {
	for _, b := range list {
		if b.State == backup.Unreadable {
			return fmt.Errorf("%w: %v", block.ErrPrecondition, succession.Backup{ID: b.ID, Problem: b.Problem}.UnreadableError(target))
		}
	}
	return nil
}
