package replica

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
)

const (
	// minTidyRest lets one pass handle a burst of deletions. Without it, a chain in use would look
	// idle between two passes.
	minTidyRest       = time.Second
	reportDamageEvery = 10 * time.Minute
)

// tidyLoop maintains a disk's logged snapshots. It is apart from the collector, because a merge can
// take long.
func (s *Store) tidyLoop(ctx context.Context, sl *slot) {
	reported := map[block.VolumeID]time.Time{}
	for wait.Sleep(ctx, minTidyRest) {
		if d := s.current(sl); d != nil {
			s.reportDamage(ctx, d, reported)
			s.tidy(ctx, d)
		}
		wait.SleepOr(ctx, image.CheckpointEvery, sl.tidy)
	}
}

func (s *Store) tidy(ctx context.Context, d *image.Disk) {
	if err := d.Tidy(ctx); err != nil && ctx.Err() == nil && d.Err() == nil {
		s.cfg.Log.Warn("cannot free the space of deleted snapshots; will retry", "disk_id", d.ID().String(), "err", err)
	}
}

// reportDamage calls Config.Damaged for the sources that were not reported recently.
func (s *Store) reportDamage(ctx context.Context, d *image.Disk, reported map[block.VolumeID]time.Time) {
	if s.cfg.Damaged == nil {
		return
	}
	sources := d.DamagedChains()
	maps.DeleteFunc(reported, func(source block.VolumeID, at time.Time) bool {
		return !slices.Contains(sources, source) || time.Since(at) >= reportDamageEvery
	})
	for _, source := range sources {
		if _, recent := reported[source]; recent {
			continue
		}
		if err := s.cfg.Damaged(ctx, d.ID(), source); err != nil {
			s.cfg.Log.Warn("cannot report damaged snapshots; will retry", "volume_id", source.String(), "disk_id", d.ID().String(), "err", err)
			return
		}
		reported[source] = time.Now()
	}
}
