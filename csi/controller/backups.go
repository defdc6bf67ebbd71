package controller

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
)

// BackupService is the controller's interface to the servers' backup targets. Its errors are like
// those of a VolumeService. A call may outlast the CSI request that began it, so it must also return
// when the service's connection is closed.
type BackupService interface {
	// OfVolume returns the backups that may be of a volume. ErrNotFound means that the target is
	// defined, and shows no repository.
	OfVolume(ctx context.Context, target string, id block.VolumeID) ([]BackupRecord, error)
	// OfClaim returns a claim's backups, those of volumes that have lost it, and all unreadable ones
	// that may be its own. Unless repository is empty, it fails if the target holds another one,
	// and names that.
	OfClaim(ctx context.Context, target, repository string, claim Claim) ([]BackupRecord, error)
	// BackUp backs up a snapshot. Repeating the call resumes the backup, or finds it finished.
	BackUp(ctx context.Context, target string, snapshot block.VolumeID) error
	// Delete deletes a backup that this cluster made for a VolumeSnapshot, and refuses any other.
	Delete(ctx context.Context, b Backup) error
	// Origin returns the backup that a volume is restored from, or zero. It contacts no target.
	Origin(ctx context.Context, id block.VolumeID) (Backup, error)
}

// BackupRecord describes a backup. At most one of Finished, Incomplete and Unreadable is set; none
// is while the backup runs, or after it was abandoned.
type BackupRecord struct {
	ID         string
	Finished   bool
	Incomplete bool // it lacks lost blocks
	Unreadable bool // only ID, Problem and Unrelated are known
	Problem    string
	Unrelated  bool // other records show that it is of another claim's volume
	// Grouped means that it is of a group snapshot, and PartialGroup that a member of that group has no
	// finished backup. Only OfClaim sets them.
	Grouped, PartialGroup bool
	GroupOmits            bool // the group is partial because it left out an unavailable volume

	Cluster      string
	Snapshot     block.VolumeID
	SnapshotName string
	TakenAt      time.Time
	Size         int64 // as Volume.Size
	BlockSize    uint32
	Encrypted    bool

	// Volume is the id of the backup's volume, and Origin says how that began. Backups without an id
	// count as those of one volume.
	Volume string
	Origin succession.Origin
	Place  succession.Place // orders it among the claim's backups
}

// needBackups refuses a feature if the controller has no BackupService.
func (c *Controller) needBackups(feature string) error {
	if c.Backups == nil {
		return fmt.Errorf("%w: %s is not supported by this volume service", block.ErrInvalid, feature)
	}
	return nil
}

// targetError reports that a target's backups are unknown. It hides the cause's sentinel, so that no
// caller takes a missing target for a missing backup.
func targetError(target string, cause error) error {
	return fmt.Errorf("%w: the backups of target %q cannot be listed: %v", block.ErrPrecondition, target, cause)
}

func (r BackupRecord) unreadableError(target string) error {
	return fmt.Errorf("%w: %v", block.ErrPrecondition, r.inHistory().UnreadableError(target))
}
