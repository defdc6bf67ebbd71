package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/base/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// checkpointInterval is the time between two records of the offset to resume at.
	checkpointInterval = 2 * time.Second
	// loadAttempts bounds how often a load starts again because unflushed data was lost.
	loadAttempts = 3

	// The starts of loaders' names. A load keeps its last loader's name, and has no other field
	// that could record that it skipped damage.
	wholeLoader      = "gabion-load-"
	incompleteLoader = "gabion-incomplete-load-"
)

// content writes its non-zero bytes at and after an offset to a sink. It always writes the same
// bytes, so a write that is repeated or delayed does no harm. A *backup.IncompleteError means that
// it has written all but the ranges named there.
type content func(ctx context.Context, to backup.Sink, from int64, report backup.ProgressFunc) error

// filler is like content, for an attached volume, which it may also read and zero.
type filler func(ctx context.Context, to *device, from int64, report backup.ProgressFunc) error

// fill is the filler of a new volume.
func (c content) fill(ctx context.Context, to *device, from int64, report backup.ProgressFunc) error {
	return c(ctx, to, from, report)
}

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
		if report == nil {
			return nil
		}
		return report(p)
	}
}

// loader is one attempt to fill a volume; see raft/metadata/LOADS.md.
type loader struct {
	Cluster
	volumeID string
	name     string
	// snapshotSize is the size of the volume if BEGIN waits for the snapshot of a restore in place.
	snapshotSize int64
}

// begin fences the volume's previous loader. It returns the volume, which may have finished loading.
func (c Cluster) begin(ctx context.Context, volumeID string) (*loader, *metapb.Volume, error) {
	l := &loader{Cluster: c, volumeID: volumeID}
	r, err := c.volume(ctx, volumeID)
	if err != nil {
		return l, nil, err
	}
	l.name = r.GetVolume().GetLoad().GetLoader()
	if r.GetVolume().GetOverwrite().GetRunning() {
		l.snapshotSize = r.GetVolume().GetSize()
	}
	v, err := l.rename(ctx, skippedDamage(l.name))
	return l, v, err
}

func skippedDamage(loader string) bool { return strings.HasPrefix(loader, incompleteLoader) }

// rename replaces the loader of that name with a new one, whose name says whether the load's offset
// may lie beyond a missing range.
func (l *loader) rename(ctx context.Context, incomplete bool) (*metapb.Volume, error) {
	old, prefix := l.name, wholeLoader
	if incomplete {
		prefix = incompleteLoader
	}
	l.name = prefix + block.NewUUID().String()
	return l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_BEGIN, Replaces: old})
}

// checkWhole returns ErrCorrupt for a finished load that skipped damage.
func checkWhole(v *metapb.Volume) error {
	if !skippedDamage(v.GetLoad().GetLoader()) {
		return nil
	}
	id := cmp.Or(v.GetLoad().GetBackup(), strings.TrimPrefix(v.GetLoad().GetOrigin(), "backup "))
	return fmt.Errorf("%w: volume %q was restored without some ranges of %s, which `gabion backup verify %s --target TARGET` lists: "+
		"to try again, delete the volume or choose another name", block.ErrCorrupt, v.GetName(), v.GetLoad().Content(), id)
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
	l, v, err := c.begin(ctx, into.GetId())
	if err != nil {
		return nil, err
	}
	if v.Loading() && v.GetOverwrite().GetSnapshotId() != into.GetOverwrite().GetSnapshotId() {
		return nil, takenOver(v)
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
		if refusal := l.fail(ctx, err); errors.Is(refusal, block.ErrStale) || errors.Is(refusal, block.ErrNotFound) {
			return nil, refusal
		}
	}
	if into.GetOverwrite() == nil {
		c.noticef("volume %q is incomplete and cannot be used: repeat the command to try again, "+
			"or give up with `gabion volume delete %s`", name, into.GetId())
	}
	return nil, err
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
	if failed(result) {
		d.abandon(ctx)
		return nil, result
	}
	if err := d.close(ctx); err != nil {
		return nil, err
	}
	v, err := l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_FINISH})
	return v, cmp.Or(err, result)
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
	_, err := l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_FAIL, Failure: failureText(cause), Permanent: permanent(cause)})
	return err
}

// Fail records why a load cannot start, for example because its backup target is unknown. It fences
// the current loader.
func (c Cluster) Fail(ctx context.Context, volumeID string, cause error) error {
	l, v, err := c.begin(ctx, volumeID)
	if err != nil || !v.Loading() {
		return err
	}
	return l.fail(ctx, cause)
}

// failureText shortens an error to one line that the metadata service accepts.
func failureText(err error) string {
	line := strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return ' '
		}
		return r
	}, err.Error())
	return text.Truncate(line, metadata.MaxLoadFailure)
}
