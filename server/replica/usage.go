package replica

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// measureEvery is the shortest interval between two measurements of a disk's images.
const measureEvery = 5 * time.Second

// measured is the space that the images of a disk took at the last measurement.
type measured struct {
	used map[block.VolumeID]int64 // replaced as a whole
}

// addTo completes the report of an online disk.
func (m *measured) addTo(r *Report) { r.Used = m.used }

// measureLoop tracks the space that each volume uses on the disk. The interval grows with the
// duration of a pass, up to a minute.
func (s *Store) measureLoop(ctx context.Context, sl *slot) {
	const pausePerPass = 50
	for pause := measureEvery; sleep(ctx, pause); {
		if d := s.current(sl); d != nil {
			began := time.Now()
			used := d.Used()
			pause = min(max(pausePerPass*time.Since(began), measureEvery), time.Minute)
			s.mu.Lock()
			sl.images.used = used
			s.mu.Unlock()
		}
	}
}
