package upkeep

import (
	"math/bits"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

const (
	// pieceSize is the unit of unsharing and defragmenting, in bytes. It equals a backup's chunk.
	pieceSize = 1 << 20
	// smallWrite is the longest write that counts towards unsharing its piece, in bytes.
	smallWrite = 32 << 10
	// A piece is unshared after small writes to writesPerCopy of its 8 block classes within one
	// countPeriod, which takes about five random ones.
	writesPerCopy = 4
	countPeriod   = 20 * time.Second
	// maxSurveys bounds how long queued copies can block the file.
	maxSurveys = 8
	// maxCounters limits an image's counters to 128 KiB. Further pieces replace others.
	maxCounters = 16 << 10
)

// Pieces counts the small writes to an image that may have shared blocks; see "Unsharing" in
// CLONES.md. It makes no system call, and all that it holds may be forgotten.
type Pieces struct {
	streams
	// reflinks counts the events that may have shared blocks of the image. Zero means that it has
	// no shared blocks, and any change outdates all surveys.
	reflinks *atomic.Uint64
	opened   time.Time // the start of period 0

	mu       sync.Mutex
	counters []pieceCounter
	since    uint64 // the value of reflinks for which the counters hold
	surveys  int    // running, with their copies
}

// NewPieces returns the upkeep that the writes to a plain image trigger.
func NewPieces(i *plain.Image) *Pieces {
	return &Pieces{streams: streams{image: i, runways: map[int64]runway{}}, reflinks: &i.Entry.Reflinks, opened: time.Now()}
}

type pieceCounter struct {
	piece    uint32
	period   uint16
	classes  uint8 // a bit for each that was written
	surveyed bool  // the piece has no shared blocks, or they will not be unshared
}

// with calls use, under mu, with the counter of w's piece. It does nothing if w does not count.
func (t *Pieces) with(w *block.IO, use func(*pieceCounter)) {
	if !t.image.Disk.Reflink || t.reflinks.Load() == 0 || w.Length > smallWrite || !volume.HasData(w) {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if now := t.reflinks.Load(); t.since != now {
		t.since, t.counters = now, t.counters[:0]
	}
	piece := uint32(w.Offset / pieceSize)
	for len(t.counters) <= int(piece%maxCounters) {
		t.counters = append(t.counters, pieceCounter{})
	}
	c := &t.counters[piece%maxCounters]
	if c.piece != piece {
		*c = pieceCounter{piece: piece}
	}
	if !c.surveyed {
		use(c)
	}
}

// Count records a write that is about to be executed.
func (t *Pieces) Count(w *block.IO) {
	t.follow(w)
	t.with(w, func(c *pieceCounter) {
		if period := uint16(time.Since(t.opened) / countPeriod); c.period != period {
			c.period, c.classes = period, 0
		}
		n := uint8(w.Offset / grid.Grain) // hashed, so that aligned pages of any size reach all classes
		c.classes |= 1 << ((n ^ n>>3 ^ n>>6) % 8)
	})
}

func (t *Pieces) ripe(c *pieceCounter) bool {
	return bits.OnesCount8(c.classes) >= writesPerCopy && t.surveys < maxSurveys
}

// Due reports whether w must survey its piece, which the non-blocking paths cannot do.
func (t *Pieces) Due(w *block.IO) (due bool) {
	t.with(w, func(c *pieceCounter) { due = t.ripe(c) })
	return due
}

// claim is a due that is true for only one of the piece's writers; release must then follow.
func (t *Pieces) claim(w *block.IO) (claimed bool) {
	t.with(w, func(c *pieceCounter) {
		if claimed = t.ripe(c); claimed {
			c.surveyed = true
			t.surveys++
		}
	})
	return claimed
}

func (t *Pieces) release() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.surveys--
}
