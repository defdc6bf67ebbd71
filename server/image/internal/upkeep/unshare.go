package upkeep

import (
	"errors"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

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
