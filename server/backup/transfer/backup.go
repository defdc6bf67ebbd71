package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// BackupOptions are the optional settings of a backup.
type BackupOptions struct {
	Schedule string // recorded in the backup; empty for a manual one
	Full     bool   // build on no earlier backup
	// AllowIncomplete backs up all but the lost blocks; see backup.CreateOptions.
	AllowIncomplete bool
	// Consumer is the name under which snapshots are attached. A repeated call reuses and ends the
	// attachment that a killed one left. The default is one name per repository.
	Consumer      string
	ScrubInterval time.Duration // see backup.CreateOptions
	Progress      backup.ProgressFunc
}

func (o BackupOptions) consumer(repo *backup.Repository) string {
	return cmp.Or(o.Consumer, "gabion-backup-"+digest(repo.ID()))
}

// BackUpSnapshot backs up an existing snapshot, and neither takes nor deletes one. It reads only the
// changes if it can be compared with the snapshot or the baseline of an earlier backup. Repeating the call resumes the backup,
// or returns the finished one.
func (c Cluster) BackUpSnapshot(ctx context.Context, repo *backup.Repository, snapshotID string, o BackupOptions) (backup.Backup, error) {
	d, err := c.open(ctx, snapshotID, o.consumer(repo), true)
	if err != nil {
		return backup.Backup{}, err
	}
	return backUpDevice(ctx, repo, d, o)
}

// backUpDevice backs up an attached snapshot, and closes it.
func backUpDevice(ctx context.Context, repo *backup.Repository, d *device, o BackupOptions) (backup.Backup, error) {
	defer d.abandon(ctx)
	about, err := source{d}.describe(ctx)
	if err != nil {
		return backup.Backup{}, err
	}
	about.Schedule = o.Schedule
	return repo.Create(ctx, about, source{d}, backup.CreateOptions{
		Full: o.Full, AllowIncomplete: o.AllowIncomplete, ScrubInterval: o.ScrubInterval, Progress: o.Progress,
		ScrubFailed: func(err error) {
			d.cluster.noticef("the backup is finished, but could not be read back; the next one tries again: %v", err)
		},
	})
}

// backupAttempts bounds how often a backup starts again because a concurrent one interfered.
const backupAttempts = 8

// BackUp backs up a snapshot, or a volume as it is during the call. For a volume it first finishes
// the backups that earlier calls began. It keeps its snapshot only if that cannot be a baseline.
func (c Cluster) BackUp(ctx context.Context, repo *backup.Repository, v *metapb.Volume, o BackupOptions) (b backup.Backup, err error) {
	for range backupAttempts {
		if v.GetSnapshot() {
			b, err = c.BackUpSnapshot(ctx, repo, v.GetId(), o)
		} else {
			b, err = series{c, repo, v, o}.extend(ctx)
		}
		// A concurrent backup to the same repository ends the shared attachment when it finishes, and
		// deletes older snapshots.
		if !errors.Is(err, block.ErrNotFound) && !errors.Is(err, block.ErrInUse) || ctx.Err() != nil {
			break
		}
	}
	return b, err
}

// series is the backups of one volume in one repository.
type series struct {
	Cluster
	repo    *backup.Repository
	of      *metapb.Volume
	options BackupOptions
}

// prefix starts the names of the series' snapshots. No user chooses such a name by accident.
func (s series) prefix() string { return "backup-" + digest(s.of.GetId(), s.repo.ID()) + "-" }

// extend adds a backup of the volume's present content.
func (s series) extend(ctx context.Context) (backup.Backup, error) {
	older, err := s.snapshotsOf(ctx, s.of.GetId(), s.prefix())
	if err != nil {
		return backup.Backup{}, err
	}
	if older, err = s.resume(ctx, older); err != nil {
		return backup.Backup{}, err
	}
	consumer := s.options.consumer(s.repo)
	name := fmt.Sprintf("%s%s-%.4s", s.prefix(), time.Now().UTC().Format("20060102-150405"), block.NewUUID())
	snapshot, err := s.snapshotToCopy(ctx, s.of, name, s.repo.ID())
	if err != nil {
		return backup.Backup{}, err
	}
	b, err := s.BackUpSnapshot(ctx, s.repo, snapshot.GetId(), s.options)
	if b.State == backup.Incomplete { // it is no base, so the older snapshots stay instead
		s.discard(ctx, snapshot, consumer)
		return b, err
	}
	if err != nil {
		s.discardUnlessBegun(ctx, snapshot)
		return b, err
	}
	if s.release(ctx, snapshot) {
		older = append(older, snapshot)
	}
	for _, old := range older {
		s.discard(ctx, old, consumer)
	}
	return b, nil
}

// resume finishes the unfinished backups of the given snapshots. The next backup builds on them, so
// what they have uploaded is not lost. It returns the remaining snapshots that no unfinished
// backup waits for.
func (s series) resume(ctx context.Context, snapshots []*metapb.Volume) ([]*metapb.Volume, error) {
	if len(snapshots) == 0 {
		return nil, nil
	}
	list, err := s.repo.List(ctx, s.of.GetId())
	if err != nil {
		return nil, err
	}
	for _, b := range list {
		i := slices.IndexFunc(snapshots, func(v *metapb.Volume) bool { return v.GetId() == snapshotOf(b.SnapshotID) })
		if b.State != backup.Unfinished || b.Schedule != s.options.Schedule || i < 0 {
			continue
		}
		s.noticef("first finishing backup %s of %s", b.ID, b.TakenAt.Local().Format(time.DateTime))
		opened, err := s.finish(ctx, b)
		switch lost, missing := backup.LostIn(err), backup.MissingIn(err); {
		case lost != nil:
			// A snapshot cannot be healed, but its volume may have been.
			s.noticef("giving up backup %s, because its snapshot has lost %v", b.ID, lost)
			s.discard(ctx, snapshots[i], s.options.consumer(s.repo))
			s.drop(ctx, b)
		case missing != nil: // it is no base
			s.noticef("the earlier backup is saved as incomplete, because its snapshot has lost %v", missing)
			s.discard(ctx, snapshots[i], s.options.consumer(s.repo))
		case err != nil:
			return nil, fmt.Errorf("finishing backup %s, which `gabion backup delete %[1]s --target TARGET` gives up: %w", b.ID, err)
		case opened:
			s.release(ctx, snapshots[i])
			continue
		}
		snapshots = slices.Delete(snapshots, i, i+1)
	}
	return snapshots, nil
}

// finish finishes or replaces an unfinished backup, unless no server can open its snapshot.
func (s series) finish(ctx context.Context, b backup.Backup) (opened bool, err error) {
	options := s.options
	options.Full = false // that would abandon an incremental backup instead of finishing it
	d, err := s.open(ctx, snapshotOf(b.SnapshotID), options.consumer(s.repo), true)
	if errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrPrecondition) {
		s.noticef("backup %s stays unfinished, and keeps its snapshot, until a later backup finishes it or you delete it: %v", b.ID, err)
		return false, nil
	} else if err != nil {
		return false, err
	}
	done, err := backUpDevice(ctx, s.repo, d, options)
	if !failed(err) && done.ID != b.ID { // it could not be resumed
		s.drop(ctx, b)
	}
	return true, err
}

// drop deletes an unfinished backup that will never be finished.
func (s series) drop(ctx context.Context, b backup.Backup) {
	if _, err := s.repo.Delete(ctx, b.ID, nil); err != nil {
		s.noticef("the unfinished backup %s is no longer needed, but could not be deleted: %v", b.ID, err)
	}
}

// discardUnlessBegun deletes the snapshot of a failed backup that left nothing to resume, so that
// repeated failures do not accumulate snapshots.
func (s series) discardUnlessBegun(ctx context.Context, snapshot *metapb.Volume) {
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	list, err := s.repo.List(ctx, s.of.GetId())
	if err == nil && !slices.ContainsFunc(list, func(b backup.Backup) bool { return snapshotOf(b.SnapshotID) == snapshot.GetId() }) {
		s.discard(ctx, snapshot, s.options.consumer(s.repo))
	}
}
