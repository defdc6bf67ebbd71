package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// checkpointInterval is the time between two records of the offset to resume at.
	checkpointInterval = 2 * time.Second
	// loadAttempts bounds how often a load starts again because unflushed data was lost.
	loadAttempts = 3

	// wholeLoader begins the name of a loader that has skipped no damage.
	wholeLoader = "gabion-load-"
)

// content writes its non-zero bytes at and after an offset to a sink. It always writes the same
// bytes, so a write that is repeated or delayed does no harm. A *backup.IncompleteError means that
// it has written all but the ranges named there.
type content func(ctx context.Context, to backup.Sink, from int64, report backup.ProgressFunc) error

// checkpointed returns a ProgressFunc that also calls save at intervals, with an offset below which
// all writes have completed. That offset never passes a missing range, so that a later attempt
// cannot overlook one.
func checkpointed(report backup.ProgressFunc, save func(offset int64) error) backup.ProgressFunc {
	last := time.Now()
	return func(p backup.Progress) error {
		if time.Since(last) >= checkpointInterval && !p.Gaps {
			if err := save(p.Offset); err != nil {
				return err
			}
			last = time.Now()
		}
		return report.Report(p)
	}
}

// loader is one attempt to fill a volume; see raft/metadata/LOADS.md.
type loader struct {
	Cluster
	volumeID string
	name     string
	// snapshotSize is the size of the volume if BEGIN waits for the snapshot of a restore in place.
	snapshotSize int64
	blank        bool // the volume is new, and has nothing that is worth resuming
}

// begin fences the volume's previous loader. It returns the volume, which may have finished loading.
// It leaves a restore in place alone that has begun since the caller saw the volume.
func (c Cluster) begin(ctx context.Context, seen *metapb.Volume) (*loader, *metapb.Volume, error) {
	l := &loader{Cluster: c, volumeID: seen.GetId()}
	r, err := c.volume(ctx, l.volumeID)
	if err != nil {
		return l, nil, err
	}
	if replaced(seen, r.GetVolume()) {
		return l, nil, takenOver(seen)
	}
	l.name = r.GetVolume().GetLoad().GetLoader()
	l.blank = r.GetAllocatedExtents() == 0 && !r.GetVolume().GetOverwrite().GetRunning()
	if r.GetVolume().GetOverwrite().GetRunning() && !discarding(r.GetVolume()) {
		l.snapshotSize = r.GetVolume().GetSize()
	}
	v, err := l.rename(ctx, skippedDamage(l.name))
	if replaced(seen, v) {
		return l, nil, takenOver(seen)
	}
	return l, v, err
}

func replaced(seen, now *metapb.Volume) bool {
	return now.Loading() && now.GetOverwrite().GetSnapshotId() != seen.GetOverwrite().GetSnapshotId()
}

func skippedDamage(loader string) bool { return strings.HasPrefix(loader, metapb.IncompleteLoader) }

// rename replaces the loader of that name with a new one, whose name says whether the load's offset
// may lie beyond a missing range.
func (l *loader) rename(ctx context.Context, incomplete bool) (*metapb.Volume, error) {
	old, prefix := l.name, wholeLoader
	if incomplete {
		prefix = metapb.IncompleteLoader
	}
	l.name = prefix + block.NewUUID().String()
	return l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_BEGIN, Replaces: old})
}

// checkWhole returns ErrCorrupt for a finished load that skipped damage.
func checkWhole(v *metapb.Volume) error {
	if !skippedDamage(v.GetLoad().GetLoader()) {
		return nil
	}
	which := fmt.Sprintf("which `gabion backup verify %s --target TARGET` lists", v.GetLoad().BackupID())
	if v.GetLoad().GetLoader() == metapb.ReleasedLoader {
		which = "because it was released before it was filled"
	}
	return fmt.Errorf("%w: volume %q was restored without some ranges of %s, %s: to try again, delete the volume or choose another name",
		block.ErrCorrupt, v.GetName(), v.GetLoad().Content(), which)
}

func (l *loader) update(ctx context.Context, in *metapb.UpdateLoadRequest) (*metapb.Volume, error) {
	in.VolumeId, in.Loader = l.volumeID, l.name
	if in.GetStep() == metapb.UpdateLoadRequest_BEGIN && l.snapshotSize > 0 {
		return callClone(ctx, l.snapshotSize, l.API.UpdateLoad, in)
	}
	return call(ctx, l.API.UpdateLoad, in)
}

// load fills a volume and makes it usable, or records why it could not.
func (c Cluster) load(ctx context.Context, into *metapb.Volume, write filler, report backup.ProgressFunc) (*metapb.Volume, error) {
	l, v, err := c.begin(ctx, into)
	if err != nil {
		return nil, err
	}
	if !v.Loading() {
		return v, checkWhole(v)
	}
	name := v.GetName()
	for range loadAttempts {
		if v, err = l.fill(ctx, write, report); !errors.Is(err, block.ErrCacheLost) {
			break
		}
		c.noticef("a server lost unflushed data of volume %q, so loading starts again", name)
	}
	if !failed(err) {
		return v, err
	}
	if ctx.Err() == nil {
		// To a fenced loader, this refusal says more than the error of its revoked connection.
		refusal := l.fail(ctx, err)
		if errors.Is(refusal, block.ErrStale) || errors.Is(refusal, block.ErrNotFound) {
			return nil, refusal
		}
		if refusal == nil && l.withdraw(ctx, err) {
			return nil, err
		}
	}
	if into.GetOverwrite() == nil {
		c.noticef("volume %q is incomplete and cannot be used: repeat the command to try again, "+
			"or give up with `gabion volume delete %s`", name, into.GetId())
	}
	return nil, err
}

// withdraw deletes the volume of a client's load that was refused for lack of space, and reports
// whether it has. The CSI controller does that for the cluster's restores.
func (l *loader) withdraw(ctx context.Context, cause error) bool {
	if !l.blank || !errors.Is(cause, block.ErrNoSpace) {
		return false
	}
	r, _ := l.volume(ctx, l.volumeID) // without an answer, the loader differs
	if load := r.GetVolume().GetLoad(); load.GetLoader() != l.name || load.GetTarget() != "" || load.GetFinished() {
		return false
	}
	_, err := call(ctx, l.API.DeleteVolume, &metapb.DeleteVolumeRequest{Volume: byID(l.volumeID)})
	return err == nil
}

func (l *loader) fill(ctx context.Context, write filler, report backup.ProgressFunc) (*metapb.Volume, error) {
	if err := l.evict(ctx); err != nil {
		return nil, err
	}
	d, err := l.connect(ctx)
	if err != nil {
		return nil, err
	}
	result := l.write(ctx, d, write, report)
	if l.blank = l.blank && d.space.barelyBegun(); failed(result) {
		d.abandon(ctx)
		return nil, result
	}
	if err := d.close(ctx); err != nil {
		return nil, err
	}
	v, err := l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_FINISH})
	return v, cmp.Or(err, result)
}

func suspended(v *metapb.Volume) error {
	return fmt.Errorf("%w: a quorum recovery suspended the restore of volume %q: see `gabion volume show %s`", block.ErrPrecondition, v.GetName(), v.GetId())
}

func takenOver(v *metapb.Volume) error {
	return fmt.Errorf("%w: another process has taken over loading volume %q", block.ErrStale, v.GetName())
}

// connect attaches the volume, provided that this loader still fills it. Once a load has ended, the
// metadata service admits any consumer, and so also a loader that was delayed.
func (l *loader) connect(ctx context.Context) (*device, error) {
	d, err := l.open(ctx, l.volumeID, l.name, false)
	if err == nil && (!d.volume.Loading() || d.volume.GetLoad().GetLoader() != l.name) {
		d.abandon(ctx)
		return nil, takenOver(d.volume)
	}
	return d, err
}

// evict ends the attachments of earlier loaders.
func (l *loader) evict(ctx context.Context) error {
	r, err := l.volume(ctx, l.volumeID)
	if err != nil {
		return err
	}
	if r.GetVolume().GetLoad().GetLoader() != l.name { // the attachments may be a later loader's, or a user's
		return takenOver(r.GetVolume())
	}
	for _, a := range r.GetAttachments() {
		if err := l.end(ctx, a); err != nil {
			return err
		}
	}
	return nil
}

// write writes what the volume still lacks, and records that it is complete.
func (l *loader) write(ctx context.Context, d *device, write filler, report backup.ProgressFunc) error {
	v := d.volume
	save := func(offset int64) error {
		if err := d.conn.Flush(); err != nil {
			return fmt.Errorf("flushing volume %q: %w", v.GetName(), err)
		}
		_, err := l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_PROGRESS, Offset: offset, CacheEpoch: v.GetCacheEpoch()})
		return err
	}
	from := v.Loaded()
	if skippedDamage(l.name) {
		from = 0
	} else if from > 0 {
		l.noticef("resuming volume %q at %s", v.GetName(), block.FormatSize(from))
	}
	result := write(ctx, d, from, checkpointed(report, save))
	if failed(result) {
		return result
	}
	if incomplete := result != nil; incomplete != skippedDamage(l.name) {
		if err := save(from); err != nil { // a name may only call flushed data whole
			return err
		}
		if _, err := l.rename(ctx, incomplete); err != nil {
			return err
		}
	}
	return cmp.Or(save(v.GetSize()), result)
}

func (l *loader) fail(ctx context.Context, cause error) error {
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	// A load that has barely begun is refused, and a rollback gives the space back.
	final := permanent(cause) || errors.Is(cause, block.ErrNoSpace) && (l.blank || l.snapshotSize > 0)
	_, err := l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_FAIL, Failure: metadata.FailureText(cause.Error()), Permanent: final})
	return err
}

// Fail records why a load cannot start, for example because its backup target is unknown. It fences
// the current loader.
func (c Cluster) Fail(ctx context.Context, seen *metapb.Volume, cause error) error {
	l, v, err := c.begin(ctx, seen)
	if err != nil || !v.Loading() {
		return err
	}
	return l.fail(ctx, cause)
}
