package upkeep

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file decides when a preallocated image copies its shared blocks; see "Preallocated images"
// in CLONES.md.

const (
	// markDelay is how long a lower mark stays in force. The disk frees a clone's blocks some time
	// after the metadata has forgotten it.
	markDelay = time.Minute
	// askEvery limits the calls of Hooks.UnshareBelow, which visits the whole family.
	askEvery = 100 * time.Millisecond
	// One review lists about reviewFragments fragments, and at most reviewExtents extents.
	reviewFragments = 1024
	reviewExtents   = 32
)

// mayUnshare reports whether the current step of a volume's preallocation may copy n shared bytes.
func (b *Backlog) mayUnshare(d *device.Device, id block.VolumeID, n int64, unshareBelow func(block.VolumeID) float64) bool {
	if now := time.Now(); now.Sub(b.askedAt) >= askEvery {
		b.askedAt = now
		if mark := unshareBelow(id); mark <= b.mark || now.Sub(b.markedAt) >= markDelay {
			b.mark, b.markedAt = mark, now
		}
	}
	return b.takeSpace && d.Space.FitsBelow(n, min(b.mark, preallocationMark))
}

// withoutPostponed takes the shared blocks out of a map of a part of an extent, if their copy must
// wait.
func (pa *Preallocator) withoutPostponed(m datafile.SpaceMap, extent grid.Range) datafile.SpaceMap {
	if len(m.Shared) > 0 && !pa.backlog.mayUnshare(pa.Disk, pa.ID, min(m.Shared.Size(), pieceSize), pa.unshareBelow) {
		pa.backlog.postponeUnsharing(extent)
		m.Shared = nil
	}
	return m
}

// reviewShared measures the next few extents whose unsharing is postponed, and queues those that
// share nothing any more. No event tells when the file system has freed a clone.
func (pa *Preallocator) reviewShared() (released bool, err error) {
	x, b := pa.Index, pa.backlog
	for extents, fragments := 0, 0; extents < reviewExtents && fragments < reviewFragments; extents++ {
		off, found := b.nextShared()
		if !found && extents == 0 {
			off, found = b.nextShared()
		}
		if !found {
			break
		}
		e := x.Geometry.Extent(off)
		b.reviewed = x.RangeOf(e).End
		m, err := pa.measureExtent(e, x.RangeOf(e).Clip(grid.Range{End: pa.Size()}))
		if err != nil {
			return false, err
		}
		if fragments += m.Fragments; len(m.Shared) == 0 {
			b.Examine(x.RangeOf(e))
			released, b.markedAt = true, time.Now() // the file system may be freeing more
		}
	}
	return released, nil
}

// postponeUnsharing sets the shared blocks of an extent aside.
func (b *Backlog) postponeUnsharing(extent grid.Range) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.shared = b.shared.Union(grid.Ranges{extent})
}

func (b *Backlog) hasShared() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.shared) > 0
}

// nextShared returns where the review continues. After the end of the list, it starts over.
func (b *Backlog) nextShared() (off int64, found bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, r := range b.shared {
		if r.End > b.reviewed {
			return max(r.Off, b.reviewed), true
		}
	}
	b.reviewed = 0
	return 0, false
}
