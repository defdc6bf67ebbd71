package replica

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// maxCheckpoints is the number of images per disk that run a checkpoint at a time.
const maxCheckpoints = 4

// Inspect reads a range and describes each block. It returns the same errors as Read.
func (rep *Replica) Inspect(ctx context.Context, q block.Inspection, found []block.Inspected) error {
	return rep.Fetch(ctx, q, found, nil)
}

// Fetch is Inspect, and also returns the blocks; see image.Image.Fetch.
func (rep *Replica) Fetch(_ context.Context, q block.Inspection, found []block.Inspected, data []byte) error {
	return rep.use(q.Generation, func(img *image.Image) error { return rep.rangeError(img.Fetch(q, found, data)) })
}

// Resolve carries out verdicts on inspected blocks; see image.Image.Resolve.
func (rep *Replica) Resolve(_ context.Context, g block.Generation, verdicts []block.Verdict) error {
	return rep.use(g, func(img *image.Image) error { return rep.noteSpace(img.Resolve(verdicts)) })
}

// Stale lists, in order, the regions that the primary should check: those in which the disk has found
// bad blocks, or else the recently written ones, whose checksums a crash would make uncertain.
func (rep *Replica) Stale(_ context.Context, g block.Generation) (list []block.DirtyExtent, err error) {
	err = rep.use(g, func(img *image.Image) error {
		if list = img.Damaged(); len(list) == 0 {
			list = img.RecentlyStale()
		}
		return nil
	})
	return list, err
}

// Checkpoint makes the checksums of all open images durable, one image at a time; see
// image.Image.Checkpoint. Run does this periodically.
func (s *Store) Checkpoint() {
	for _, d := range s.online() {
		for _, img := range d.OpenImages() {
			s.checkpoint(d, img)
		}
	}
}

func (s *Store) checkpoint(d *image.Disk, img *image.Image) {
	// Any other error means that the image was closed, or has ended the instance, which reports it.
	if err := img.Checkpoint(); errors.Is(err, block.ErrNoSpace) {
		s.cfg.Log.Warn("cannot store checksums for lack of space or file descriptors; will retry",
			"volume_id", img.ID().String(), "disk_id", d.ID().String(), "err", err)
	}
}

func (s *Store) checkpointLoop(ctx context.Context, sl *slot) {
	for d := range s.every(ctx, image.CheckpointEvery, sl) {
		var running errgroup.Group
		running.SetLimit(maxCheckpoints)
		for _, img := range d.OpenImages() {
			running.Go(func() error {
				s.checkpoint(d, img)
				return nil
			})
		}
		_ = running.Wait() // always nil
		d.TrimChecksums()  // its part of the cache shrinks when disks are added
	}
}

// trimLoop keeps room in a disk's checksum cache, so that requests seldom have to write pages.
func (s *Store) trimLoop(ctx context.Context, sl *slot) {
	reopened := time.Tick(checkEvery)
	for {
		var dirty <-chan struct{}
		d := s.current(sl)
		if d != nil {
			dirty = d.ChecksumsDirty()
		}
		select {
		case <-ctx.Done():
			return
		case <-reopened:
		case <-dirty:
			d.TrimChecksums()
		}
	}
}
