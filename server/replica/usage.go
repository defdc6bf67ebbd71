package replica

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica/internal/meter"
)

const (
	measureEvery = time.Second           // the shortest pause between two passes over a disk's images
	pausePerPass = 50                    // the pause as a multiple of the pass's duration
	scanPerPass  = 40 * time.Millisecond // for reading extent maps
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

// measureLoop tracks the space that each volume uses on the disk. The interval grows with the
// duration of a pass, up to a minute.
func (s *Store) measureLoop(ctx context.Context, sl *slot) {
	m := meter.New(s.cfg.Geometry, s.cfg.Relatives)
	for pause := measureEvery; wait.Sleep(ctx, pause); {
		if d := s.current(sl); d != nil {
			began := time.Now()
			used, spaces := m.Measure(d, scanPerPass)
			pause = min(max(pausePerPass*time.Since(began), measureEvery), time.Minute)
			now := measured{used, spaces, s.preallocations(d)}
			s.mu.Lock()
			sl.images = now
			s.mu.Unlock()
		}
	}
}
