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
	b := batch{do: do, report: report, buffer: make([]byte, batchPieces*pieceSize), progress: backup.Progress{Size: size}}
	for r, err := range ranges {
		if err != nil {
			return err
		}
		for at, end := r.Offset, r.Offset+r.Length; at < end && !r.Zero; at += pieceSize {
			b.pieces = append(b.pieces, backup.Change{Offset: at, Length: min(pieceSize, end-at)})
			if len(b.pieces) < batchPieces {
				continue
			}
			if err := b.run(ctx, min(at+pieceSize, end)); err != nil {
				return err
			}
		}
	}
	return b.run(ctx, size)
}

type batch struct {
	do       func(p []byte, offset int64) error
	report   backup.ProgressFunc
	buffer   []byte // one pieceSize for each piece
	pieces   []backup.Change
	progress backup.Progress
}

// run processes the collected pieces, which are all that is left below end.
func (b *batch) run(ctx context.Context, end int64) error {
	errs := make([]error, len(b.pieces))
	var calls sync.WaitGroup
	for i, piece := range b.pieces {
		b.progress.Data += piece.Length
		calls.Go(func() { errs[i] = b.do(b.buffer[i*pieceSize:][:piece.Length], piece.Offset) })
	}
	calls.Wait()
	b.pieces, b.progress.Offset = b.pieces[:0], end
	if err := cmp.Or(ctx.Err(), cmp.Or(errs...)); err != nil {
		return err
	}
	return b.report.Report(b.progress)
}
