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
