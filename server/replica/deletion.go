package replica

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image"
)

// Fate is a volume's state according to a linearizable metadata read.
type Fate uint8

const (
	Unknown   Fate = iota // not in the metadata, which does not prove deletion
	Live                  // it exists
	Tombstone             // it was permanently deleted
)

// Registry looks up the cluster's volumes, linearizably. Fate returns ErrPrecondition if the registry
// belongs to another cluster.
type Registry interface {
	Fate(ctx context.Context, cluster block.ClusterID, id block.VolumeID) (Fate, error)
	// Standing returns a live volume's latest granted generation, and whether the disk holds one of
	// its replicas, in or out.
	Standing(ctx context.Context, id block.VolumeID, disk block.DiskID) (g block.Generation, hasReplica bool, err error)
	// RevertedIn returns the generation of a volume's latest revert, or 0 if there was none. Images of
	// lower generations hold discarded data; see raft/metadata/REVERTS.md.
	RevertedIn(ctx context.Context, id block.VolumeID) (block.Generation, error)
}

func (s *Store) collectLoop(ctx context.Context, sl *slot) {
	tick := time.Tick(collectEvery)
	for {
		s.collectAll(ctx, sl)
		select {
		case <-ctx.Done():
			return
		case <-tick:
		case <-sl.collect:
		}
	}
}

// CollectNow runs one garbage collection pass over all disks, and tidies them. Run does both
// periodically; the simulator calls CollectNow instead.
func (s *Store) CollectNow(ctx context.Context) {
	s.mu.Lock()
	slots := slices.Clone(s.slots)
	s.mu.Unlock()
	for _, sl := range slots {
		s.collectAll(ctx, sl)
	}
	for _, d := range s.online() {
		s.tidy(ctx, d)
	}
}

// collectAll runs one garbage collection pass over a disk, if the disk is online.
func (s *Store) collectAll(ctx context.Context, sl *slot) {
	d := s.current(sl)
	if d == nil || d.Err() != nil {
		return
	}
	var unknown []block.VolumeID
	images := d.Images()
	for i, id := range slices.Concat(images, d.Quarantined()) {
		fate, err := s.cfg.Registry.Fate(ctx, s.cfg.Cluster, id)
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			s.cfg.Log.Debug("garbage collection is waiting for the metadata service", "err", err)
			return
		case fate == Unknown:
			unknown = append(unknown, id)
		case fate == Tombstone:
			err = s.remove(ctx, d, id)
			wake(sl.tidy)
		case i >= len(images):
			err = errors.Join(s.removeReplaced(d, id), s.removeAttempts(ctx, d, id))
		default:
			err = s.removeStranded(ctx, d, id)
		}
		if err != nil && ctx.Err() == nil {
			s.cfg.Log.Warn("cannot remove unused files; will retry", "volume_id", id.String(), "disk_id", d.ID().String(), "err", err)
		}
	}
	s.noteUnknown(sl, unknown)
}

// remove deletes the files of a volume that a tombstone names.
func (s *Store) remove(ctx context.Context, d *image.Disk, id block.VolumeID) error {
	if err := s.evict(ctx, d, id); err != nil {
		return err
	}
	if fate, err := s.cfg.Registry.Fate(ctx, s.cfg.Cluster, id); err != nil || fate != Tombstone {
		return err
	}
	if err := d.Quarantine(id, "deleted"); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	if err := s.cfg.Fault.Hit(faultpoint.CollectUnlink, id.String()); err != nil {
		return err
	}
	if err := d.Purge(id); err != nil {
		return err
	}
	s.mu.Lock()
	delete(s.seats, key{d.ID(), id})
	s.mu.Unlock()
	s.cfg.Log.Info("removed a deleted volume's files", "volume_id", id.String(), "disk_id", d.ID().String())
	return nil
}

// removeReplaced deletes the quarantined image of a live volume once its replacement and the other
// replicas are in sync.
func (s *Store) removeReplaced(d *image.Disk, id block.VolumeID) error {
	st := s.findSeat(d, id)
	if st == nil || !st.equal.Load() {
		return nil
	}
	return d.Purge(id)
}

// removeAttempts deletes what a crash has left of a snapshot on a disk that holds none of its replicas.
func (s *Store) removeAttempts(ctx context.Context, d *image.Disk, id block.VolumeID) error {
	if _, hasReplica, err := s.cfg.Registry.Standing(ctx, id, d.ID()); err != nil || hasReplica {
		return err
	}
	return d.PurgeAttempts(id)
}

// removeStranded deletes extent groups that were migrating to a disk which never got a replica record,
// once their primary is superseded and can no longer commit the migration. A concurrent seal is
// safe: the image then has another generation and rejects the removal.
func (s *Store) removeStranded(ctx context.Context, d *image.Disk, id block.VolumeID) error {
	groups, sealed, err := d.Arriving(id)
	if err != nil || len(groups) == 0 {
		return nil //nolint:nilerr // an image that cannot be read is the next seal's business
	}
	if g, hasReplica, err := s.cfg.Registry.Standing(ctx, id, d.ID()); err != nil || hasReplica || g <= sealed {
		return err
	}
	img, err := d.Image(id)
	if err == nil {
		err = img.Settle(sealed, nil, groups)
	}
	if errors.Is(err, block.ErrStale) {
		return nil
	}
	if err == nil {
		s.cfg.Log.Info("removed the files of an unfinished migration", "volume_id", id.String(), "disk_id", d.ID().String(), "runs", len(groups))
	}
	return err
}

// evict permanently closes the replica's fence and waits for operations in flight.
func (s *Store) evict(ctx context.Context, d *image.Disk, id block.VolumeID) error {
	st := s.findSeat(d, id)
	if st == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if err := st.sealing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer st.sealing.Release(1)
	return st.end(ctx)
}

func (s *Store) noteUnknown(sl *slot, unknown []block.VolumeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(unknown) > 0 && !slices.Equal(sl.unknown, unknown) {
		s.cfg.Log.Error("ignoring volumes on a disk that are unknown to the metadata service",
			"disk_id", sl.id.String(), "path", sl.path, "volumes", len(unknown), "first", unknown[0].String())
	}
	sl.unknown = unknown
}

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
