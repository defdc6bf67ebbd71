package image

import (
	"bytes"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// logLab is an empty volume of two pieces, whose zeros are written after the request that caused them.
type logLab struct {
	t       *testing.T
	disk    *Disk
	image   *Image
	content []byte
	tasks   []func()
}

func newLogLab(t *testing.T) *logLab {
	l := &logLab{t: t, content: make([]byte, 2*pieceSize), disk: openDisk(t, labFS(t))}
	l.disk.device.Spawn = func(task func()) { l.tasks = append(l.tasks, task) }
	l.image = newImage(t, l.disk, volA, 2*pieceSize)
	return l
}

// append writes count pages of two blocks, a stride apart. Positions are in pages.
func (l *logLab) append(first, count, stride int64, sync bool) {
	l.t.Helper()
	for n := range count {
		w := put(1, (first+n*stride)*2*grain, fill(byte(1+n), 2*grain))
		copy(l.content[w.Offset:], w.Data)
		testkit.Check(l.t, do(l.image, w))
		if sync {
			testkit.Check(l.t, l.image.Sync())
		}
		for ; len(l.tasks) > 0; l.tasks = l.tasks[1:] {
			l.tasks[0]()
		}
	}
}

// takes requires that the image has its content in so many pages.
func (l *logLab) takes(what string, pages int64) {
	l.t.Helper()
	whole := grid.Range{End: 2 * pieceSize}
	if used := whole.Len() - testkit.Must(l.image.source().Data.MapSpace(whole)).Holes.Size(); used != pages*2*grain {
		l.t.Errorf("%s: the image takes %d bytes, want %d pages", what, used, pages)
	}
	if !bytes.Equal(get(l.t, l.image, 0, len(l.content)), l.content) {
		l.t.Errorf("%s: the content is wrong", what)
	}
}

func TestOnlyALogGetsZerosAhead(t *testing.T) {
	l := newLogLab(t)
	l.append(0, 8, 1, false)
	l.takes("writes without syncs", 8)
	l.append(20, 8, 2, true)
	l.takes("commits with gaps", 16)
	l.append(60, 8, 0, true)
	l.takes("commits of one page", 17)
}

func TestZerosAheadAreFreedWhenTheLogStops(t *testing.T) {
	const pagesPerPiece = pieceSize / 2 / grain
	l := newLogLab(t)
	l.append(30, 1, 1, true) // in the way
	l.append(0, 5, 1, true)
	grown := min(pagesPerPiece, l.disk.device.Geometry.ExtentSize/2/grain)
	l.takes("a growing log", grown)
	for n := range int64(2) {
		testkit.Check(t, l.image.Checkpoint())
		l.append(5+n, 1, 1, true)
	}
	testkit.Check(t, l.image.Checkpoint())
	l.takes("a slow log", grown)
	testkit.Check(t, l.image.Checkpoint())
	l.takes("a log that has stopped", 8)

	l.append(pagesPerPiece, 5, 1, true)
	l.append(pagesPerPiece, 5, 1, true) // it is found a second time
	l.takes("another log", 8+grown)
	l.disk.IdleImages()
	testkit.Check(t, l.image.CloseIfIdle())
	l.image = getImage(t, l.disk, volA)
	l.takes("a close", 13)
}
