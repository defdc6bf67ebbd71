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

// contentOfImage copies an image in batches of pieces, and reports after each batch.
func contentOfImage(img image, size int64) content {
	return func(ctx context.Context, to backup.Sink, from int64, report backup.ProgressFunc) error {
		c := copier{from: img, to: to, report: report, buffer: make([]byte, batchPieces*pieceSize), progress: backup.Progress{Size: size}}
		for r, err := range img.ranges(from) {
			if err != nil {
				return err
			}
			for at, end := r.Offset, r.Offset+r.Length; at < end && !r.Zero; at += pieceSize {
				c.batch = append(c.batch, backup.Change{Offset: at, Length: min(pieceSize, end-at)})
				if len(c.batch) < batchPieces {
					continue
				}
				if err := c.copyBatch(ctx, min(at+pieceSize, end)); err != nil {
					return err
				}
			}
		}
		return c.copyBatch(ctx, size)
	}
}

type copier struct {
	from     image
	to       backup.Sink
	report   backup.ProgressFunc
	buffer   []byte // one pieceSize for each piece of the batch
	batch    []backup.Change
	progress backup.Progress
}

// copyBatch copies the collected pieces, which are all that is left below end.
func (c *copier) copyBatch(ctx context.Context, end int64) error {
	errs := make([]error, len(c.batch))
	var copies sync.WaitGroup
	for i, piece := range c.batch {
		c.progress.Data += piece.Length
		copies.Go(func() {
			p := c.buffer[i*pieceSize:][:piece.Length]
			if errs[i] = c.from.ReadAt(ctx, p, piece.Offset); errs[i] == nil {
				errs[i] = backup.WriteSparse(ctx, c.to, p, piece.Offset)
			}
		})
	}
	copies.Wait()
	if err := cmp.Or(ctx.Err(), cmp.Or(errs...)); err != nil {
		return err
	}
	c.batch, c.progress.Offset = c.batch[:0], end
	return c.report(c.progress)
}
