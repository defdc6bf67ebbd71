package upkeep

import (
	"errors"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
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

const (
	// maxFragments is the most fragments of shared data that are worth copying. The kernel reads
	// and remaps each on its own, while all I/O on the file waits.
	maxFragments = 48
	// minUnshare is the shortest range between holes that is worth a call, in blocks.
	minUnshare = 8
)

// pieceMap has the state of each block of a piece.
type pieceMap [pieceSize / grid.Grain]vfs.BlockState

var pieceMaps = sync.Pool{New: func() any { return new(pieceMap) }}

// BeforeTransfer copies the shared blocks of a prepared write's piece, if that is due. Later
// writes to the piece then need no copy-on-write. A failure costs only speed.
func (t *Pieces) BeforeTransfer(w *block.IO) {
	if !t.claim(w) {
		return
	}
	defer t.release()
	if err := t.unsharePiece(pieceStart(w.Offset)); errors.Is(err, block.ErrIO) {
		t.image.NoteUnreadable(pieceStart(w.Offset), pieceSize, err) // a read failed, or a write-back, which the next sync reports
	}
}

// unsharePiece surveys the piece at start, and unshares it if that pays and the disk has room.
func (t *Pieces) unsharePiece(start int64) error {
	i, file := t.image, t.image.Data.Raw
	m := pieceMaps.Get().(*pieceMap)
	defer pieceMaps.Put(m)
	fragments, err := file.BlockStates(m[:], start)
	if err != nil {
		return err
	}
	shared := m.shared()
	if shared == 0 || fragments > maxFragments || !i.Disk.Space.TakeBelow(shared*grid.Grain, fillmark.LowWater) {
		return nil
	}
	defer i.Disk.Space.Give(shared*grid.Grain, true)
	i.Entry.Written.Add(shared * grid.Grain)
	for from, to := range m.data {
		if to-from < minUnshare || !slices.Contains(m[from:to], vfs.Shared) {
			continue
		}
		if err = file.Unshare(start+int64(from)*grid.Grain, int64(to-from)*grid.Grain); err != nil {
			break
		}
	}
	return err
}

// shared counts the shared blocks.
func (m *pieceMap) shared() (blocks int64) {
	for _, state := range m {
		if state == vfs.Shared {
			blocks++
		}
	}
	return blocks
}

// data yields the ranges of blocks between holes. Unsharing a hole would allocate it.
func (m *pieceMap) data(yield func(from, to int) bool) {
	for from := 0; from < len(m); from++ {
		to := from
		for to < len(m) && m[to] != vfs.Empty {
			to++
		}
		if to > from && !yield(from, to) {
			return
		}
		from = to
	}
}
