package upkeep

import (
	"maps"
	"time"

	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file counts the blank bytes of a preallocated image, which a clone does not copy.

// recountBatch extents earn a pause of recountPause between two counts.
const (
	recountBatch = 100
	recountPause = 100 * time.Millisecond
)

// recountDue reports whether writes may have outdated the blank bytes, given Disk.ImageWritten.
func (b *Backlog) recountDue(written int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.total.Blank > 0 && written != b.counted &&
		time.Since(b.countedAt) >= time.Duration(len(b.extents)/recountBatch)*recountPause
}

// recountBlank makes no system call.
func (pa *Preallocator) recountBlank() {
	b := pa.backlog
	b.counted, b.countedAt = pa.Entry.Written.Load(), time.Now()
	b.mu.Lock()
	extents := maps.Clone(b.extents)
	b.mu.Unlock()
	for e, p := range extents {
		if p.Blank > 0 {
			p.Blank = min(p.Blank, pa.BlankIn(pa.Index.RangeOf(e).Clip(grid.Range{End: pa.Size()})).Size())
			b.record(e, p)
		}
	}
}
