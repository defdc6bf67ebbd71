package transfer

import (
	"cmp"
	"context"
	"iter"
	"sync"

	"github.com/gabion-storage/gabion/internal/backup"
)

const (
	pieceSize   = 1 << 20 // of one read
	batchPieces = 8       // read and written concurrently
)

// image is a raw image: a file, a block device or a volume.
type image interface {
	ReadAt(ctx context.Context, p []byte, offset int64) error
	// ranges yields, in ascending order from an offset, at least all ranges that hold data.
	ranges(from int64) iter.Seq2[backup.Change, error]
}

// contentOfImage copies the data of an image.
func contentOfImage(img image, size int64) content {
	return func(ctx context.Context, to backup.Sink, from int64, report backup.ProgressFunc) error {
		return eachPiece(ctx, img.ranges(from), size, report, func(p []byte, offset int64) error {
			if err := img.ReadAt(ctx, p, offset); err != nil {
				return err
			}
			return backup.WriteSparse(ctx, to, p, offset)
		})
	}
}

// eachPiece calls do with a buffer for each piece of some ranges that is not marked as zeros. It runs
// the pieces of a batch concurrently, and reports after each batch unless report is nil.
func eachPiece(ctx context.Context, ranges iter.Seq2[backup.Change, error], size int64, report backup.ProgressFunc, do func(p []byte, offset int64) error) error {
	buffer, progress := make([]byte, batchPieces*pieceSize), backup.Progress{Size: size}
	var batch []backup.Range
	run := func(end int64) error { // the batch is all that is left below end
		errs := make([]error, len(batch))
		var calls sync.WaitGroup
		for i, piece := range batch {
			progress.Data += piece.Length
			calls.Go(func() { errs[i] = do(buffer[i*pieceSize:][:piece.Length], piece.Offset) })
		}
		calls.Wait()
		batch, progress.Offset = batch[:0], end
		if err := cmp.Or(ctx.Err(), cmp.Or(errs...)); err != nil {
			return err
		}
		return report.Report(progress)
	}
	for r, err := range ranges {
		if err != nil {
			return err
		}
		for at, end := r.Offset, r.Offset+r.Length; at < end && !r.Zero; at += pieceSize {
			batch = append(batch, backup.Range{Offset: at, Length: min(pieceSize, end-at)})
			if len(batch) < batchPieces {
				continue
			}
			if err := run(min(at+pieceSize, end)); err != nil {
				return err
			}
		}
	}
	return run(size)
}

// filler reserves space in an attached volume, and writes a load's content from an offset.
type filler func(ctx context.Context, to *device, from int64, report backup.ProgressFunc) error

// measure estimates the space that some content takes in a blank volume.
type measure func(ctx context.Context, e *backup.Estimate, report backup.ProgressFunc) error

// intoBlank returns the filler of a volume that has nothing but parts of the content. size is nil
// for content that can be read only once.
func intoBlank(write content, size measure) filler {
	return func(ctx context.Context, to *device, from int64, report backup.ProgressFunc) error {
		var estimate estimator
		if size != nil {
			estimate = func(e *backup.Estimate) error {
				if err := size(ctx, e, stayingAt(from, report)); err != nil {
					return err
				}
				return to.subtractData(ctx, e)
			}
		}
		if err := to.reserve(ctx, estimate); err != nil {
			return err
		}
		return write(ctx, rationed{to}, from, to.space.renewing(ctx, report))
	}
}

// backupInto returns the filler that restores a backup into a blank volume.
func backupInto(repo *backup.Repository, b backup.Backup, o Options) filler {
	return intoBlank(contentOf(repo, b, o), func(ctx context.Context, e *backup.Estimate, report backup.ProgressFunc) error {
		return repo.Estimate(ctx, b.ID, nil, backup.UpdateOptions{Progress: report}, e)
	})
}

// differencesOf returns the filler that writes only the blocks in which a volume differs from a
// backup, so that the snapshot of the old content stays small. base is as in backup.UpdateOptions.
func differencesOf(repo *backup.Repository, id, base string) filler {
	return func(ctx context.Context, to *device, from int64, report backup.ProgressFunc) error {
		o := backup.UpdateOptions{Base: base, From: from, Progress: stayingAt(from, report)}
		if err := to.reserve(ctx, func(e *backup.Estimate) error { return repo.Estimate(ctx, id, mirror{to}, o, e) }); err != nil {
			return err
		}
		o.Progress = to.space.renewing(ctx, report)
		return repo.Update(ctx, id, mirror{to}, o)
	}
}

// stayingAt returns the ProgressFunc of an estimate, whose offsets must never be recorded as loaded.
func stayingAt(offset int64, report backup.ProgressFunc) backup.ProgressFunc {
	return func(p backup.Progress) error {
		p.Offset = offset
		return report.Report(p)
	}
}

// subtractData reduces an estimate by what earlier attempts have written.
func (d *device) subtractData(ctx context.Context, e *backup.Estimate) error {
	for part := range e.Bytes {
		written, err := mirror{d}.Allocated(ctx, backup.Range{Offset: part * e.Unit, Length: e.Unit})
		if err != nil {
			return err
		}
		for _, r := range written {
			e.Bytes[part] = max(0, e.Bytes[part]-r.Length)
		}
	}
	return nil
}

// measureImage returns the measure of contentOfImage.
func measureImage(img image) measure {
	return func(ctx context.Context, e *backup.Estimate, _ backup.ProgressFunc) error {
		buffer := make([]byte, pieceSize)
		for r, err := range img.ranges(0) {
			for at, end := r.Offset, r.Offset+r.Length; at < end && !r.Zero && err == nil && ctx.Err() == nil; at += pieceSize {
				if p := buffer[:min(pieceSize, end-at)]; e.Reads(at, int64(len(p))) {
					if err = img.ReadAt(ctx, p, at); err == nil {
						err = backup.WriteSparse(ctx, e, p, at)
					}
				}
			}
			if err != nil {
				return err
			}
		}
		return ctx.Err()
	}
}

// rationed is a backup.Sink that stays within a volume's reservation.
type rationed struct{ to *device }

func (r rationed) WriteAt(ctx context.Context, p []byte, offset int64) error {
	return r.to.space.spend(ctx, offset, int64(len(p)), func() error { return r.to.WriteAt(ctx, p, offset) })
}
