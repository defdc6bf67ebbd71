package replica

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// HasLostBlocks opens a snapshot's image, and calls its image.Image.HasLostBlocks.
func (s *Store) HasLostBlocks(disk block.DiskID, snapshot InSyncImage, off, length int64) (bool, error) {
	img, err := s.inSyncImage(disk, snapshot)
	if err != nil {
		return false, err
	}
	return img.HasLostBlocks(off, length)
}

// discardBeforeSeal deletes the replica's image if a revert has discarded it, so that a seal never
// makes old data current. Every replica is admitted at or after the revert, so an image that has
// reached its admission needs no lookup. Called with seat.sealing held.
func (rep *Replica) discardBeforeSeal(ctx context.Context, by block.Seal) error {
	img, err := rep.disk.Image(rep.desc.ID)
	if err != nil || img.Generation() >= by.Generation || by.Admitted > 0 && img.Generation() >= by.Admitted {
		return nil //nolint:nilerr // the seal creates a missing image, and reports an unreadable one
	}
	if old, err := rep.store.discarded(ctx, img); err != nil || !old {
		return err
	}
	if rep.disk.Reflink() || !img.Sealed() || by.Admitted == 0 || len(by.Allocated) == 0 || img.Size() > by.Size {
		return rep.store.discard(rep.disk, rep.desc.ID)
	}
	// Without reflink, a new image would store the volume again beside its snapshots. This image is
	// older than its admission, so the primary resyncs it in place, like a rolled-back disk.
	return rep.noteSpace(keepOnly(img, by.Allocated))
}

// keepOnly deletes the other extent groups of a discarded image. A primary would take them for a sign
// of outdated metadata.
func keepOnly(img *image.Image, groups []block.GroupIndex) error {
	gone, _, err := img.Unsettled(groups, img.Generation())
	if err != nil {
		return err
	}
	gone = slices.DeleteFunc(gone, func(g block.GroupIndex) bool { return slices.Contains(groups, g) })
	return img.Settle(img.Generation(), nil, gone)
}

// discardBeforeClone deletes the image that a reverting volume has on this disk, to make way for
// the clone of its snapshot.
func (rep *Replica) discardBeforeClone(ctx context.Context, volume block.VolumeID) error {
	if img, err := rep.disk.Image(volume); err != nil || !img.Sealed() {
		return nil //nolint:nilerr // the clone itself replaces an unused or corrupt image
	}
	rep.store.mu.Lock()
	st := rep.store.seat(key{rep.disk.ID(), volume})
	rep.store.mu.Unlock()
	if err := st.sealing.Acquire(ctx, 1); err != nil {
		return fmt.Errorf("%w: a seal of volume %s has not finished: %w", block.ErrUnavailable, volume, err)
	}
	defer st.sealing.Release(1)
	img, err := rep.disk.Image(volume) // another attempt may have replaced it meanwhile
	if err != nil || !img.Sealed() {
		return nil //nolint:nilerr // as above
	}
	if old, err := rep.store.discarded(ctx, img); err != nil || !old {
		return err
	}
	if err := st.end(ctx); err != nil {
		return err
	}
	return rep.store.discard(rep.disk, volume)
}

// discarded reports whether an image predates its volume's latest revert.
func (s *Store) discarded(ctx context.Context, img *image.Image) (bool, error) {
	g, err := s.cfg.Registry.RevertedIn(ctx, img.ID())
	if err != nil {
		// A primary would take the lookup's own sentinel for an answer of the replica.
		return false, fmt.Errorf("%w: cannot look up whether volume %s was reverted: %v", block.ErrUnavailable, img.ID(), err)
	}
	return img.Generation() < g, nil
}

// discard deletes a volume's image. Its fence must be closed and drained.
func (s *Store) discard(d *image.Disk, id block.VolumeID) error {
	if err := d.Quarantine(id, "the volume was reverted to a snapshot"); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	s.cfg.Log.Info("removing the files that a revert has discarded", "volume_id", id.String(), "disk_id", d.ID().String())
	return d.Purge(id)
}
