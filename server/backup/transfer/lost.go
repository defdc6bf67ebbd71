package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
)

// connection is what a confirmation needs of an NBD client.
type connection interface {
	io.ReaderAt
	Abort()
}

// read reads from conn, and repeats a read that fails with EIO on a fresh connection. Once a
// failover has raised the cache epoch, a server fails every read of an older connection, so such
// failures prove no loss. In another epoch the content may differ, so no result counts.
func (d *device) read(ctx context.Context, conn io.ReaderAt, p []byte, offset int64) error {
	if _, err := conn.ReadAt(p, offset); !errors.Is(err, block.ErrIO) {
		return err
	}
	fresh, err := d.reconnect(ctx)
	if err != nil {
		return err
	}
	defer fresh.Abort()
	result := readAround(fresh, p, offset)
	if result != nil && backup.LostIn(result) == nil {
		return result
	}
	now, err := d.cluster.volume(ctx, d.volume.GetId()) // last, because fresh can fail over too
	if err != nil {
		return err
	}
	if from, to := d.volume.GetCacheEpoch(), now.GetVolume().GetCacheEpoch(); from != to {
		return fmt.Errorf("%w: its cache epoch rose from %d to %d during the transfer: try again", block.ErrUnavailable, from, to)
	}
	return result
}

// readAround reads all of p that a volume still has, and returns a *backup.LostError for the rest.
func readAround(volume io.ReaderAt, p []byte, offset int64) error {
	var lost backup.Ranges
	if err := bisect(volume, p, offset, &lost); err != nil || lost == nil {
		return err
	}
	return &backup.LostError{Lost: lost}
}

// bisect narrows a failed read down to blocks. A server that is losing the volume can answer EIO
// too, but then it closes the connection. So a block is lost only if it fails twice.
func bisect(volume io.ReaderAt, p []byte, offset int64, lost *backup.Ranges) error {
	const size = block.ChecksumBlock
	_, err := volume.ReadAt(p, offset)
	if !errors.Is(err, block.ErrIO) {
		return err
	}
	if first, last := offset/size, (offset+int64(len(p))-1)/size; first < last {
		middle := (first + last + 1) / 2 * size
		if err := bisect(volume, p[:middle-offset], offset, lost); err != nil {
			return err
		}
		return bisect(volume, p[middle-offset:], middle, lost)
	}
	if _, err := volume.ReadAt(p, offset); !errors.Is(err, block.ErrIO) {
		return err
	}
	clear(p)
	lost.Add(backup.Range{Offset: offset, Length: int64(len(p))})
	return nil
}

// contentAroundLoss is contentOfImage with zeros in place of lost blocks. If there are any, it ends
// with a *backup.IncompleteError.
func contentAroundLoss(img image, size int64) content {
	return func(ctx context.Context, to backup.Sink, from int64, report backup.ProgressFunc) error {
		lossy := &lossyImage{image: img}
		err := contentOfImage(lossy, size)(ctx, to, from, func(p backup.Progress) error {
			p.Gaps = lossy.Lost != nil // no read runs during a report
			return report(p)
		})
		if err != nil {
			return err
		}
		return lossy.Lost.Err()
	}
}

type lossyImage struct {
	image
	backup.Losses
}

func (l *lossyImage) ReadAt(ctx context.Context, p []byte, offset int64) error {
	return l.Accept(l.image.ReadAt(ctx, p, offset))
}
