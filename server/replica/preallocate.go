package replica

import (
	"context"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/image"
)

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
