package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client"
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

// source is an attached snapshot as a backup.Source.
type source struct{ *device }

// contentID stands for the bytes of a snapshot. Accepting a loss can change those bytes. It also
// raises the cache epoch, so any epoch but the first is part of the id.
func contentID(snapshot *metapb.Volume) string {
	if snapshot.GetCacheEpoch() <= 1 {
		return snapshot.GetId()
	}
	return fmt.Sprintf("%s@%d", snapshot.GetId(), snapshot.GetCacheEpoch())
}

// snapshotOf returns the id that a content id was made from.
func snapshotOf(contentID string) string {
	id, _, _ := strings.Cut(contentID, "@")
	return id
}

// takenAt returns the point in time that a snapshot shows.
func takenAt(snapshot *metapb.Volume) time.Time {
	return time.Unix(0, snapshot.GetSource().GetTakenAt()).UTC()
}

// describe returns what a backup records about the source.
func (s source) describe(ctx context.Context) (backup.Snapshot, error) {
	v, p, from := s.volume, s.volume.GetPolicy(), s.volume.GetSource()
	group := from.GetGroup()
	about := backup.Snapshot{
		ClusterID: s.clusterID, VolumeID: from.GetVolumeId(), VolumeName: from.GetVolumeName(),
		SnapshotID: contentID(v), SnapshotName: v.GetName(), TakenAt: takenAt(v), Flushed: from.GetFlush().Succeeded(),
		Size: v.GetSize(), BlockSize: int(p.GetBlockSize()), Encrypted: p.GetEncrypted(),
		FSType: p.GetFsType(), FormatState: strings.ToLower(v.GetFormat().String()),
		GroupID: group.GetId(), GroupName: group.GetName(), GroupSize: int(group.GetSize()), GroupOmitted: len(group.GetOmitted()),
		Place: succession.Place{Position: positionOf(v.GetCreated())},
	}
	owner, err := s.live(ctx)
	if err != nil {
		return about, err
	}
	about.ClaimNamespace, about.ClaimName = owner.GetClaim().GetNamespace(), owner.GetClaim().GetName()
	if state := owner.GetClaimState(); state.GetDisplaced() {
		about.FormerClaim = state.GetFormer().Text()
	}
	about.Origin = originOf(owner, about.Position)
	about.Policy = backup.SettingsOf(cmp.Or(owner.Wanted(), p).Flags()) // a snapshot's policy has no schedules
	return about, nil
}

func positionOf(p *metapb.Position) succession.Position {
	return succession.Position{Epoch: p.GetEpoch(), Index: p.GetIndex()}
}

// originOf returns the origin of a volume's snapshot, which knows nothing of what happened after its
// position. It is zero for a purged volume, which is nil.
func originOf(v *metapb.Volume, snapshot succession.Position) succession.Origin {
	if v == nil {
		return succession.Origin{}
	}
	origin := succession.Origin{CreatedAt: time.Unix(0, v.GetCreatedAt()).UTC(), ClonedFrom: cmp.Or(v.GetFamily(), v.GetSource().GetVolumeId())}
	l := v.GetLoad()
	if v.GetOverwrite().GetRunning() {
		l = v.GetOverwrite().GetEarlierLoad()
	}
	if l != nil { // it must not pass for a volume that began empty
		origin.RestoredFrom = cmp.Or(l.BackupID(), l.GetStandby().GetApplied().GetBackup(), succession.UnknownSource)
	}
	for _, r := range v.GetRestorations() {
		if positionOf(r.GetFinished()).Compare(snapshot) < 0 && !backup.IsOfVolume(r.GetBackup(), v.GetId()) {
			origin.OverwrittenFrom = r.GetBackup()
		}
	}
	given := v.GetClaimState().GetGiven()
	claimed := positionOf(cmp.Or(given, v.GetCreated()))
	if v.GetClaim() != nil && v.GetBinding() != metapb.Volume_AWAITS_CLAIM && claimed.Compare(snapshot) < 0 {
		origin.Claimed, origin.Given, origin.Bound = claimed, given != nil, v.GetClaimState().GetUid() != ""
	}
	return origin
}

// Comparable implements backup.Source.
func (s source) Comparable(ctx context.Context, since string) (bool, error) {
	r, err := s.cluster.volume(ctx, snapshotOf(since))
	if !errors.Is(err, block.ErrNotFound) {
		base := r.GetVolume()
		return base.GetSnapshot() && base.GetRecovery() == nil && contentID(base) == since, err
	}
	live, err := s.live(ctx)
	return s.volume.GetSource().GetBaseline() != nil && live.BaselineOf(since) != nil, err
}

// live returns the volume that the snapshot was taken of, or nil if that was purged.
func (s source) live(ctx context.Context) (*metapb.Volume, error) {
	r, err := call(ctx, s.cluster.API.GetVolume, &metapb.GetVolumeRequest{Volume: byID(s.volume.GetSource().GetVolumeId()), OrDeleted: true})
	if errors.Is(err, block.ErrNotFound) {
		return nil, nil
	}
	return r.GetVolume(), err
}

// Changes implements backup.Source. If the base disappears or changes, the rest of the volume
// counts as changed.
func (s source) Changes(ctx context.Context, since string, from int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) {
		at := from
		if since != "" {
			complete := true
			for r, err := range client.Changes(ctx, differ{s, since}, snapshotOf(since), s.volume.GetId(), from) {
				if errors.Is(err, block.ErrNotFound) {
					complete = false
					break
				}
				if !yield(backup.Change{Offset: r.GetOffset(), Length: r.GetLength(), Zero: r.GetZero()}, err) || err != nil {
					return
				}
				at = r.GetOffset() + r.GetLength()
			}
			if complete {
				return
			}
		}
		for r, err := range s.ranges(at) {
			if (since != "" || !r.Zero) && !yield(r, err) {
				return
			}
		}
	}
}

// differ accepts a page of changes only if the base still has the content that was backed up.
type differ struct {
	source
	since string
}

func (d differ) DiffSnapshots(ctx context.Context, in *metapb.DiffSnapshotsRequest, _ ...grpc.CallOption) (*metapb.DiffSnapshotsResponse, error) {
	page, err := call(ctx, d.cluster.API.DiffSnapshots, in)
	if err != nil {
		return nil, err
	}
	same, err := d.Comparable(ctx, d.since)
	if err == nil && !same {
		err = fmt.Errorf("%w: snapshot %s is no longer as it was backed up", block.ErrNotFound, in.GetBaseId())
	}
	return page, err
}
