package upkeep

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device/devicetest"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/volume/volumetest"
	"github.com/gabion-storage/gabion/server/vfs"
)

// newMove returns the move of a piece of an empty image.
func newMove(t *testing.T) (*stretchMove, *devicetest.Disk) {
	t.Helper()
	images := volumetest.New(devicetest.New(t))
	testkit.Check(t, images.Create(volumetest.A, index.Link{}))
	v, dir := images.Open(volumetest.A)
	i := testkit.Must(plain.Open(v, dir, new(plain.Shared)))
	return &stretchMove{image: i, cached: i.Data.Raw, scratch: testkit.Must(i.Disk.OpenScratch())}, images.Disk
}

// fragmentedFile gets its new blocks in a number of fragments.
type fragmentedFile struct {
	vfs.File
	fragments int
}

func (f fragmentedFile) Fragments(dst []vfs.Fragment, _, _ int64) (int, error) {
	return min(len(dst), f.fragments), nil
}

func TestMoveNeedsContiguousFreeSpace(t *testing.T) {
	const before = 256
	for after, want := range map[int]error{before / minGain: nil, before/minGain + 1: errNoRoomToMove} {
		m, _ := newMove(t)
		m.scratch = fragmentedFile{m.scratch, after}
		if err := m.allocate(stretch{end: pieceSize, fragments: before}); !errors.Is(err, want) {
			t.Errorf("%d fragments: got %v, want %v", after, err, want)
		}
	}
}

func TestMoveReportsAReadError(t *testing.T) {
	m, d := newMove(t)
	testkit.Check(t, d.Rules.Add("read head.img * eio"))
	m.pending = []stretch{{off: grid.Grain, end: 3 * grid.Grain}}
	if err := m.run(); !errors.Is(err, errImmovable) {
		t.Fatalf("got %v, want %v", err, errImmovable)
	}
	if lost := m.image.Entry.Losses.Get().Ranges; !slices.Equal(lost, grid.Ranges{{Off: grid.Grain, End: 3 * grid.Grain}}) {
		t.Errorf("the losses are %v", lost)
	}
}
