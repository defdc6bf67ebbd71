package image

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// cloneWith writes to each piece up to end, clones the volume, and sets its mark for unsharing.
func (l *thickLab) cloneWith(end int64, mark float64) *Image {
	for off := int64(0); off < end; off += pieceSize {
		testkit.Check(l.t, l.change(off))
	}
	l.disk.unshareBelow = func(block.VolumeID) float64 { return mark }
	return snapshotOf(l.t, takeLogged(l.t, l.image, volB))
}

// progress runs all steps that are possible.
func (l *thickLab) progress() Preallocation {
	for l.step() {
	}
	return l.disk.Preallocation(volA)
}

func TestUnsharingStopsAtItsMark(t *testing.T) {
	for given, mark := range map[float64]float64{fillmark.LowWater: fillmark.LowWater, 1: preallocationMark} {
		l := newThickLab(t, "xfs", Direct, 32<<20)
		l.finish()
		l.cloneWith(32<<20, given)
		room := func() int64 {
			u := testkit.Must(l.disk.Usage())
			return fillmark.Bytes(u.Capacity, mark) - u.Capacity + u.Available
		}
		neighbour := l.file("neighbour")
		testkit.Check(t, neighbour.ZeroRange(0, room()-8<<20))
		if l.progress(); room() < -pieceSize || room() > 2*pieceSize {
			t.Errorf("unsharing stops %d bytes below the mark %v", room(), mark)
		}
		testkit.Check(t, neighbour.Truncate(0))
		testkit.Check(t, neighbour.Close())
		l.finish()
	}
}

func TestSourceIsCompleteAgainWithoutACopy(t *testing.T) {
	const size, shared = 72 << 20, 68 * grain
	l := newThickLab(t, "xfs", Direct, size)
	clone := l.cloneWith(68<<20, 0)
	if p := l.progress(); p.Reserved != size-shared || p.Ready != p.Reserved {
		t.Errorf("beside a clone of %d bytes, the progress is %+v", shared, p)
	}
	asked := false
	l.disk.unshareBelow = func(block.VolumeID) float64 { asked = true; return 1 } // the clone is purged
	testkit.Eventually(t, time.Minute, "a step that asks for the mark", func() bool { l.step(); return asked })
	testkit.Check(t, l.change(0))
	if p := l.progress(); p.Reserved != size-shared+grain {
		t.Errorf("after one write, the progress is %+v", p)
	}
	testkit.Check(t, clone.source().Data.Raw.Truncate(0)) // XFS would free an unlinked file at some later time
	l.finish()
	if l.calls.Store(0); l.step() || l.calls.Load() > 0 {
		t.Error("the finished image still causes work")
	}
}
