package upkeep

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// clonedPieces returns the counters of an image that shares its blocks.
func clonedPieces() *Pieces {
	v := &volume.Handle{Disk: &device.Device{Reflink: true}, Entry: new(volume.Entry)}
	v.Entry.Reflinks.Add(1)
	return NewPieces(&plain.Image{Handle: v})
}

// ripen counts just enough writes to have a piece unshared, and returns the last one.
func ripen(p *Pieces, piece int64) (w *block.IO) {
	for n := range int64(writesPerCopy) {
		w = &block.IO{Op: block.OpWrite, Offset: piece*pieceSize + n*grid.Grain, Length: 1, Data: []byte{1}}
		p.Count(w)
	}
	return w
}

func TestConcurrentCopiesAreBounded(t *testing.T) {
	p := clonedPieces()
	for piece := range int64(maxSurveys) {
		if !p.claim(ripen(p, piece)) {
			t.Fatalf("piece %d is not surveyed", piece)
		}
	}
	w := ripen(p, maxSurveys)
	if p.Due(w) || p.claim(w) {
		t.Fatal("one survey too many is running")
	}
	if p.release(); !p.Due(w) || !p.claim(w) {
		t.Fatal("the piece's next write does not survey it")
	}
}

func TestAPieceIsSurveyedOnceForEachReflink(t *testing.T) {
	p := clonedPieces()
	if w := ripen(p, 0); !p.claim(w) || p.claim(w) {
		t.Fatal("not exactly one writer surveys the piece")
	}
	if p.release(); p.Due(ripen(p, 0)) {
		t.Fatal("the piece is surveyed again")
	}
	if p.reflinks.Add(1); !p.Due(ripen(p, 0)) {
		t.Fatal("the piece is not surveyed after another clone")
	}
}

func TestDistantPiecesAreCountedApart(t *testing.T) {
	p := clonedPieces()
	for n := range int64(2 * writesPerCopy) { // they share a counter, and differ in their block classes
		w := &block.IO{Op: block.OpWrite, Offset: n*maxCounters*pieceSize + n*grid.Grain, Length: 1, Data: []byte{1}}
		if p.Count(w); p.Due(w) {
			t.Fatalf("write %d is due", n)
		}
	}
}
