package replica

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica/internal/meter"
)

const (
	measureEvery  = time.Second           // the shortest pause between two passes over a disk's images
	pausePerPass  = 50                    // the pause as a multiple of the pass's duration
	scanPerPass   = 40 * time.Millisecond // for reading extent maps
	hurriedPasses = 5                     // after a large change, whose scans may take several
)

// ImageSpace is the space of an image, taking shared blocks into account.
type ImageSpace = meter.Space

// measured is the space that the images of a disk took at the last measurement. The maps are
// replaced as a whole.
type measured struct {
	used           map[block.VolumeID]int64
	spaces         map[block.VolumeID]*ImageSpace
	preallocations map[block.VolumeID]image.Preallocation
}

// measureLoop tracks the space that each volume uses on the disk.
func (s *Store) measureLoop(ctx context.Context, sl *slot) {
	m := meter.New(s.cfg.Geometry, s.cfg.Relatives)
	var pace pacing
	for d := range s.every(ctx, measureEvery, sl) {
		s.mu.Lock()
		usage := sl.usage
		s.mu.Unlock()
		began := time.Now()
		if !pace.begin(began, usage) {
			continue
		}
		used, spaces := m.Measure(d, scanPerPass)
		pace.restsUntil = time.Now().Add(min(pausePerPass*time.Since(began), time.Minute))
		now := measured{used, spaces, s.preallocations(d)}
		s.mu.Lock()
		sl.images = now
		s.mu.Unlock()
	}
}

// pacing decides when a disk's images are measured.
type pacing struct {
	restsUntil time.Time
	available  int64 // at the start of the last pass
	hurried    int   // the passes that are still to run without a rest
}

// begin reports whether a pass begins now. The rest ends early when the free space has changed by
// more than the account of space allows for.
func (p *pacing) begin(now time.Time, u image.Usage) bool {
	if max(u.Available-p.available, p.available-u.Available) > fill.Bytes(u.Capacity, fill.Margin) {
		p.hurried = hurriedPasses
	}
	if p.hurried == 0 && now.Before(p.restsUntil) {
		return false
	}
	p.available, p.hurried = u.Available, max(0, p.hurried-1)
	return true
}
