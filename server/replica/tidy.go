package replica

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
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
	for wait.Sleep(ctx, minTidyRest) {
		if d := s.current(sl); d != nil {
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

// damageLoop reports a disk's damage. It is apart from tidyLoop, so that no merge delays a repair.
func (s *Store) damageLoop(ctx context.Context, sl *slot) {
	chains := damageReports{(*image.Disk).DamagedChains, s.cfg.Damaged, map[block.VolumeID]time.Time{}}
	images := damageReports{(*image.Disk).DamagedImages, s.cfg.ImageDamaged, map[block.VolumeID]time.Time{}}
	for wait.Sleep(ctx, minTidyRest) {
		if d := s.current(sl); d != nil {
			s.reportDamage(ctx, d, chains)
			s.reportDamage(ctx, d, images)
		}
		wait.SleepOr(ctx, image.CheckpointEvery, sl.damage)
	}
}

// damageReports is the state of one kind of report about a disk.
type damageReports struct {
	list func(*image.Disk) []block.VolumeID
	send func(context.Context, block.DiskID, block.VolumeID) error // may be nil
	sent map[block.VolumeID]time.Time
}

// reportDamage reports the damaged volumes that were not reported recently.
func (s *Store) reportDamage(ctx context.Context, d *image.Disk, r damageReports) {
	if r.send == nil {
		return
	}
	damaged := r.list(d)
	maps.DeleteFunc(r.sent, func(id block.VolumeID, at time.Time) bool {
		return !slices.Contains(damaged, id) || time.Since(at) >= reportDamageEvery
	})
	for _, id := range damaged {
		if _, recent := r.sent[id]; recent {
			continue
		}
		if err := r.send(ctx, d.ID(), id); errors.Is(err, block.ErrPrecondition) {
			continue
		} else if err != nil {
			s.cfg.Log.Warn("cannot report damage; will retry", "volume_id", id.String(), "disk_id", d.ID().String(), "err", err)
			return
		}
		r.sent[id] = time.Now()
	}
}

const (
	defragmentEvery = time.Minute
	// restBesideClients is the rest on a disk that is in use, as a multiple of the work before it.
	restBesideClients = 15
	// longestRest ends the rest after a hang, or after the loading of a large extent map.
	longestRest = time.Minute
)

// defragmentLoop keeps a disk's images contiguous; see "Defragmenting" in image/FRAGMENTS.md.
func (s *Store) defragmentLoop(ctx context.Context, sl *slot) {
	for d := range s.every(ctx, defragmentEvery, sl) {
		d.Defragment(yieldTo(ctx, &sl.neighbours))
	}
}

// yieldTo returns a function that rests in proportion to the time since its last rest. That function
// returns false when ctx ends.
func yieldTo(ctx context.Context, clients *neighbours) func() bool {
	began := time.Now()
	return func() bool {
		rest := time.Since(began)
		if clients.active() {
			rest *= restBesideClients
		}
		ok := wait.Sleep(ctx, min(rest, longestRest))
		began = time.Now()
		return ok
	}
}
