package upkeep

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Progress is how far a preallocation has come, in bytes.
type Progress struct {
	Reserved int64 // in blocks that only this image has
	Ready    int64 // the part of Reserved that is written
	Blank    int64 // the part of Reserved that no client has written
}

// Progress returns the image's total, as far as the steps have measured it.
func (b *Backlog) Progress() Progress {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.total
}

// Backlog is the remaining work of an image's preallocation. It outlives the open image, so that a
// finished one can stay closed. In the zero value, all extents are still to be examined.
type Backlog struct {
	*stepState // nil before the first step, so that thin volumes stay small

	mu         sync.Mutex
	current    bool   // otherwise, all extents must be examined
	reflinks   uint64 // the part of the entry's count that the lists reflect
	unexamined grid.Ranges
	total      Progress // of extents; only the steps change it, so they read it without mu
}

// stepState is the part of a backlog that only the steps use. One runs at a time, so it needs no lock.
type stepState struct {
	unwritten grid.Ranges
	postponed grid.Ranges // for lack of space
	shared    grid.Ranges // extents whose unsharing is postponed
	extents   map[block.ExtentIndex]Progress

	placed    grid.Ranges // the volume's extent groups on this disk, as of version
	version   block.Version
	takeSpace bool    // the current step may do so
	mark      float64 // of Hooks.UnshareBelow, as of markedAt
	askedAt   time.Time
	markedAt  time.Time
	reviewed  int64 // the offset up to which shared was measured again
	counted   int64 // Disk.ImageWritten at countedAt, when the blank bytes were counted
	countedAt time.Time

	postponedAt time.Time
	remeasured  int64 // Disk.ImageWritten when mayBeWritten was last true
}

// place queues the extent groups that the metadata has given to the disk, or taken from it.
func (b *Backlog) place(version block.Version, g block.Geometry, groups []block.GroupIndex) {
	var now grid.Ranges
	for _, group := range groups {
		now.Add(grid.WholeBlocks(int64(group)*g.GroupSize(), g.GroupSize()))
	}
	for _, r := range now.Without(b.placed).Union(b.placed.Without(now)) {
		b.Examine(r)
	}
	b.placed, b.version = now, version
}

// due reports whether there is work that is not postponed.
func (b *Backlog) due(reflinks *atomic.Uint64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := reflinks.Load()
	b.current, b.reflinks = b.current && b.reflinks == now, now
	return !b.current || len(b.unexamined)+len(b.unwritten) > 0
}

// resume queues a list of postponed work again, if there is room for it.
func (b *Backlog) resume(list *grid.Ranges, hasRoom func() bool) {
	if len(*list) > 0 && hasRoom() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.unexamined, *list = b.unexamined.Union(*list), nil
	}
}

// remeasurePause is the pause that each extent adds between two examinations of postponed work.
const remeasurePause = 20 * time.Millisecond

// mayBeWritten reports whether it is time to examine the postponed extents again, because clients
// may have filled them. It takes Disk.ImageWritten.
func (b *Backlog) mayBeWritten(written int64) bool {
	if written == b.remeasured || time.Since(b.postponedAt) < time.Second+time.Duration(b.postponed.Size()/block.DefaultExtentSize)*remeasurePause {
		return false
	}
	b.remeasured = written
	return true
}

// ExamineShared queues a range that was reflinked. It counts that itself, so that the next step
// does not examine all extents.
func (b *Backlog) ExamineShared(r grid.Range, count *atomic.Uint64) {
	b.mu.Lock()
	count.Add(1)
	b.reflinks++
	b.mu.Unlock()
	b.Examine(r)
}

// next returns where to work, after due has returned true. It takes an unexamined extent off the
// list at once, so that a change during its examination puts it back.
func (b *Backlog) next(g block.Geometry, size int64) (off int64, unexamined bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.current {
		b.current, b.unexamined, b.unwritten, b.postponed, b.shared = true, grid.Ranges{{End: size}}, nil, nil, nil
	}
	if len(b.unexamined) == 0 {
		return b.unwritten[0].Off, false
	}
	off = b.unexamined[0].Off / g.ExtentSize * g.ExtentSize
	extent := grid.Ranges{{Off: off, End: off + g.ExtentSize}}
	b.unexamined, b.shared = b.unexamined.Without(extent), b.shared.Without(extent)
	return off, true
}

// ExamineAll queues all extents.
func (b *Backlog) ExamineAll() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.current = false
}

// Examine queues a range whose allocation has changed.
func (b *Backlog) Examine(r grid.Range) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.current {
		b.unexamined = b.unexamined.Union(grid.Ranges{r})
	}
}

// finish takes a range off the list of those to write.
func (b *Backlog) finish(r grid.Range) { b.unwritten = b.unwritten.Without(grid.Ranges{r}) }

// record replaces an extent's progress.
func (b *Backlog) record(e block.ExtentIndex, now Progress) {
	b.mu.Lock()
	defer b.mu.Unlock()
	old := b.extents[e]
	if now == old {
		return
	}
	if b.extents == nil {
		b.extents = map[block.ExtentIndex]Progress{}
	}
	b.extents[e] = now
	b.total.Reserved += now.Reserved - old.Reserved
	b.total.Ready += now.Ready - old.Ready
	b.total.Blank += now.Blank - old.Blank
}

// recountBatch extents earn a pause of recountPause between two counts.
const (
	recountBatch = 100
	recountPause = 100 * time.Millisecond
)

// recountDue reports whether writes may have outdated the blank bytes, given Disk.ImageWritten.
func (b *Backlog) recountDue(written int64) bool {
	return b.total.Blank > 0 && written != b.counted &&
		time.Since(b.countedAt) >= time.Duration(len(b.extents)/recountBatch)*recountPause
}

// recountBlank counts the blank bytes, which a clone does not copy. It makes no system call.
func (pa *Preallocator) recountBlank() {
	b := pa.backlog
	b.counted, b.countedAt = pa.Entry.Written.Load(), time.Now()
	for e, p := range b.extents {
		if p.Blank > 0 {
			p.Blank = min(p.Blank, pa.BlankIn(pa.Index.RangeOf(e).Clip(grid.Range{End: pa.Size()})).Size())
			b.record(e, p)
		}
	}
}
