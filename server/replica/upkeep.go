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

const (
	// preallocateEvery is how often a disk looks for volumes to preallocate.
	preallocateEvery = time.Second
	// preallocateBurst is the work between two rests. Most steps are shorter than a sleep can be.
	preallocateBurst = 5 * time.Millisecond
	// rebuildGap bridges the time between two moves of one rebuild.
	rebuildGap = 5 * time.Second
)

// PreallocationRegistry tells the disks what to preallocate. Its methods must not block.
type PreallocationRegistry interface {
	// Preallocated lists the volumes that have the policy, in a new slice.
	Preallocated() []block.VolumeID
	// ExtentGroupsOn lists a volume's extent groups on a disk, in order.
	ExtentGroupsOn(block.VolumeID, block.DiskID) []block.GroupIndex
	// Rebuilding reports whether a disk is receiving a lost replica of any volume.
	Rebuilding(block.DiskID) bool
}

// preallocateLoop gives preallocated volumes their blocks; see image/PREALLOCATION.md.
func (s *Store) preallocateLoop(ctx context.Context, sl *slot) {
	if s.cfg.Preallocation == nil || s.cfg.Describe == nil {
		return
	}
	var resumeAt time.Time
	for more := false; more || wait.Sleep(ctx, preallocateEvery); {
		d := s.current(sl)
		ids := s.preallocated(d)
		if len(ids) > 0 && s.cfg.Preallocation.Rebuilding(d.ID()) { // the lost data needs the space first
			resumeAt = time.Now().Add(rebuildGap)
		}
		more = s.preallocateRound(d, ids, time.Now().After(resumeAt), yieldTo(ctx, &sl.neighbours))
	}
}

// preallocateRound lets some images of a disk take turns for a while, and reports whether to go on.
func (s *Store) preallocateRound(d *image.Disk, ids []block.VolumeID, takeSpace bool, rest func() bool) bool {
	running := true
	for began := time.Now(); len(ids) > 0 && time.Since(began) < preallocateEvery; {
		ids = slices.DeleteFunc(ids, func(id block.VolumeID) bool {
			if !running || !s.preallocateSome(d, id, takeSpace) {
				return true
			}
			running = rest()
			return false
		})
	}
	return running && len(ids) > 0
}

// preallocateSome works on an image for one burst, and reports whether work may be left.
func (s *Store) preallocateSome(d *image.Disk, id block.VolumeID, takeSpace bool) bool {
	desc, more := s.cfg.Describe(id)
	placed := func() []block.GroupIndex { return s.cfg.Preallocation.ExtentGroupsOn(id, d.ID()) }
	for began := time.Now(); more && time.Since(began) < preallocateBurst; {
		var err error
		if more, err = d.Preallocate(desc, takeSpace, placed); err != nil {
			s.cfg.Log.Debug("cannot preallocate; will retry", "volume_id", id.String(), "disk_id", d.ID().String(), "err", err)
		}
	}
	return more
}

// preallocated lists the volumes on a disk that have the policy. The disk may be nil.
func (s *Store) preallocated(d *image.Disk) []block.VolumeID {
	if s.cfg.Preallocation == nil || d == nil {
		return nil
	}
	return slices.DeleteFunc(s.cfg.Preallocation.Preallocated(), func(id block.VolumeID) bool { return !d.HasImage(id) })
}

// preallocations returns the progress of those volumes.
func (s *Store) preallocations(d *image.Disk) map[block.VolumeID]image.Preallocation {
	progress := map[block.VolumeID]image.Preallocation{}
	for _, id := range s.preallocated(d) {
		progress[id] = d.Preallocation(id)
	}
	return progress
}

// closeIdleEvery is how often each disk closes the images that no primary uses.
const closeIdleEvery = 5 * time.Second

// Close says that the primary will not use this handle again, so its image may be closed. It has
// no effect on a handle that was sealed later. It does not block.
func (rep *Replica) Close() {
	if t := rep.ticket.Load(); t != nil {
		t.abandoned.Store(true)
	}
}

func (s *Store) closeIdleLoop(ctx context.Context, sl *slot) {
	for d := range s.every(ctx, closeIdleEvery, sl) {
		s.redescribe(d)
		s.closeIdle(d)
	}
}

// CloseIdle closes, on all disks, the images that no primary uses and that were not looked up
// since the previous call. Run does this periodically; the simulator calls CloseIdle instead.
func (s *Store) CloseIdle() {
	for _, d := range s.online() {
		s.closeIdle(d)
	}
}

func (s *Store) closeIdle(d *image.Disk) {
	for _, img := range d.IdleImages() {
		s.mu.Lock()
		st := s.seat(key{d.ID(), img.ID()})
		s.mu.Unlock()
		// The first sync may take long, so it runs where no seal waits for it. A logged snapshot on a
		// full disk stays open until a later pass. Any other failure ends the disk's instance.
		if !st.vacant() || img.Sync() != nil {
			continue
		}
		if err := st.closeImage(img); err != nil {
			s.cfg.Log.Warn("cannot close an idle image", "volume_id", img.ID().String(), "disk_id", d.ID().String(), "err", err)
		}
	}
}

// vacant reports whether no primary uses the replica.
func (st *seat) vacant() bool {
	t := st.admits.Load()
	return t == nil || t.abandoned.Load()
}

// closeImage closes the fence and then the image, unless the replica is in use. The seat stays,
// with the fence's generation and the read lease.
func (st *seat) closeImage(img *image.Image) error {
	if !st.sealing.TryAcquire(1) {
		return nil
	}
	defer st.sealing.Release(1)
	if !st.vacant() {
		return nil
	}
	st.admits.Store(nil)
	if st.inFlight.Load() != 0 {
		return nil
	}
	return img.CloseIfIdle()
}
