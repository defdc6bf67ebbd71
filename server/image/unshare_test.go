package image

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// unshareLab is a volume of two pieces with data, on a disk that counts the operations on head.img.
type unshareLab struct {
	t       *testing.T
	mem     *vfstest.Mem
	fs      vfs.FS
	rules   vfstest.Rules
	calls   map[string]int
	before  func(vfstest.Op) // may be nil
	disk    *Disk
	image   *Image
	content []byte
}

func newUnshareLab(t *testing.T) *unshareLab {
	l := &unshareLab{t: t, mem: labFS(t), calls: map[string]int{}, content: fill(1, 2*pieceSize)}
	l.fs = vfstest.Inject(l.mem, func(op vfstest.Op) error {
		if op.Name == datafile.FileName {
			l.calls[op.Kind]++
		}
		if l.before != nil {
			l.before(op)
		}
		return l.rules.Hook(op)
	})
	l.disk = openDisk(t, l.fs)
	l.image = newImage(t, l.disk, volA, 2*pieceSize)
	testkit.Check(t, do(l.image, put(1, 0, l.content)))
	return l
}

func (l *unshareLab) snapshot(id block.VolumeID) {
	l.t.Helper()
	testkit.Check(l.t, l.image.StartClone(into(l.image, id, 1)))
	testkit.Check(l.t, l.image.FinishClone(l.t.Context(), id))
}

func (l *unshareLab) restart() {
	l.t.Helper()
	testkit.Check(l.t, l.disk.Close())
	l.disk = openDisk(l.t, l.fs)
	l.image = getImage(l.t, l.disk, volA)
}

// write writes count times to the first piece. Lengths and strides are in blocks.
func (l *unshareLab) write(count, length, stride int) {
	l.t.Helper()
	for n := range count {
		w := put(2, int64(1+n*stride)*grain, fill(byte(2+n%200), length*grain))
		copy(l.content[w.Offset:], w.Data)
		testkit.Check(l.t, writeFastest(l.image, w))
	}
}

// scatter writes just enough to have the first piece unshared.
func (l *unshareLab) scatter() { l.write(writesPerCopy, 1, 10) }

// expect checks the number of unshare calls since the last check, and the volume's content.
func (l *unshareLab) expect(unshares int) {
	l.t.Helper()
	if got := l.calls["unshare"]; got != unshares {
		l.t.Fatalf("%d unshare calls, want %d", got, unshares)
	}
	if !bytes.Equal(get(l.t, l.image, 0, len(l.content)), l.content) {
		l.t.Fatal("the content differs")
	}
	if held := l.disk.device.Space.Held(); held != 0 {
		l.t.Fatalf("%d bytes of credit are still held", held)
	}
	clear(l.calls)
}

// writeFastest tries the non-blocking paths first, as a replica does.
func writeFastest(i *Image, w *block.IO) error {
	if err := i.Reserve(w); err != nil {
		return err
	}
	if done, err := i.cached(w); done {
		return err
	}
	if c := make(told, 1); i.post(w, c) {
		i.Submit(true)
		return <-c
	}
	return i.Write(w)
}

func TestOnlyBusyPiecesAreUnshared(t *testing.T) {
	for name, c := range map[string]struct{ count, length, stride, unshares, blocks, surveys int }{
		"scattered": {writesPerCopy, 1, 10, 1, pieceSize / grain, 1},
		"many":      {120, 1, 2, 1, pieceSize / grain, 1},
		"few":       {writesPerCopy - 1, 1, 10, 0, writesPerCopy - 1, 0},
		"rewrites":  {50, 1, 0, 0, 1, 0},
		"large":     {12, 16, 20, 0, 16 * 12, 0},
	} {
		t.Run(name, func(t *testing.T) {
			l := newUnshareLab(t)
			l.snapshot(volB)
			used := spaceUsed(t, l.disk)
			l.write(c.count, c.length, c.stride)
			if got := (spaceUsed(t, l.disk) - used) / grain; got != int64(c.blocks) || l.calls["map"] != c.surveys {
				t.Errorf("%d new blocks and %d surveys, want %d and %d", got, l.calls["map"], c.blocks, c.surveys)
			}
			l.expect(c.unshares)
			isAll(t, get(t, getImage(t, l.disk, volB), 0, 2*pieceSize), 1)
		})
	}
}

func TestSlowWriterDoesNotUnshare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newUnshareLab(t)
		l.snapshot(volB)
		for range 5 {
			time.Sleep(countPeriod)
			l.write(writesPerCopy-1, 1, 10)
		}
		l.expect(0)
		l.scatter()
		l.expect(1)
	})
}

func TestUnsharedDataIsSurveyedAtMostOnce(t *testing.T) {
	l := newUnshareLab(t)
	for surveys := range 2 { // a new image is known to share nothing, a reopened one is not
		for range 10 {
			l.write(100, 1, 2)
		}
		if l.calls["map"] != surveys {
			t.Errorf("%d surveys, want %d", l.calls["map"], surveys)
		}
		l.expect(0)
		l.restart()
	}
}

func TestEveryKindOfSharingIsNoticed(t *testing.T) {
	fillRelative := func(l *unshareLab) *Image {
		relative := newImage(l.t, l.disk, volC, 2*pieceSize)
		_, err := relative.Fill(fillOf(0, l.content[:pieceSize]), []block.VolumeID{volA})
		testkit.Check(l.t, err)
		return relative
	}
	for name, share := range map[string]func(*unshareLab){
		"another snapshot": func(l *unshareLab) { l.snapshot(volC) },
		"restart":          func(l *unshareLab) { l.snapshot(volC); l.restart() },
		"clone":            func(l *unshareLab) { l.snapshot(volC); l.image = getImage(l.t, l.disk, volC) },
		"source of a fill": func(l *unshareLab) { fillRelative(l) },
		"target of a fill": func(l *unshareLab) { l.image, l.content = fillRelative(l), l.content[:pieceSize] },
	} {
		t.Run(name, func(t *testing.T) {
			l := newUnshareLab(t)
			l.snapshot(volB)
			l.scatter()
			l.expect(1)
			share(l)
			l.scatter()
			l.expect(1)
		})
	}
}

func TestFillSharesAnUnsharedPieceAgain(t *testing.T) {
	l := newUnshareLab(t)
	l.snapshot(volB)
	l.scatter()
	written, err := newImage(t, l.disk, volC, pieceSize).Fill(fillOf(0, l.content[:pieceSize]), []block.VolumeID{volB})
	testkit.Check(t, err)
	var bytes int64
	for start, end := range written.Ranges() {
		bytes += end - start
	}
	if bytes != writesPerCopy*grain {
		t.Errorf("the fill wrote %d bytes", bytes)
	}
}

func TestUnsharePreservesAPendingClone(t *testing.T) {
	l := newUnshareLab(t)
	l.snapshot(volB)
	testkit.Check(t, l.image.StartClone(into(l.image, volC, 1)))
	l.scatter()
	l.expect(1)
	testkit.Check(t, l.image.FinishClone(t.Context(), volC))
	isAll(t, get(t, getImage(t, l.disk, volC), 0, 2*pieceSize), 1)
}

func TestUnshareKeepsHoles(t *testing.T) {
	const hole, length = 200 * grain, 20 * grain
	l := newUnshareLab(t)
	testkit.Check(t, do(l.image, erase(block.OpTrim, false, hole, length)))
	clear(l.content[hole : hole+length])
	l.snapshot(volB)
	used := spaceUsed(t, l.disk)
	l.scatter()
	l.expect(2)
	if got := spaceUsed(t, l.disk) - used; got != pieceSize-length {
		t.Errorf("%d new bytes", got)
	}
}

func TestUnshareLeavesAFifthOfTheDiskFree(t *testing.T) {
	for percent, unshares := range map[int64]int{79: 1, 81: 0} {
		l := newUnshareLab(t)
		l.snapshot(volB)
		l.mem.SetCapacity((spaceUsed(t, l.disk) + pieceSize) * 100 / percent)
		l.scatter()
		l.expect(unshares)
	}
}

func TestFailedUnshareDoesNotFailTheWrite(t *testing.T) {
	for kind, unshares := range map[string]int{"unshare": 1, "map": 0} {
		for _, cause := range []string{"eio", "enospc", "unsupported"} {
			t.Run(kind+" "+cause, func(t *testing.T) {
				l := newUnshareLab(t)
				l.snapshot(volB)
				testkit.Check(t, l.rules.Add(fmt.Sprintf("%s head.img * %s", kind, cause)))
				l.write(120, 1, 2)
				l.expect(unshares)
				testkit.Check(t, l.image.Sync())
				if noted := l.disk.Counters().ReadErrors > 0; noted != (cause == "eio") {
					t.Errorf("doubted: %v", sums.Uncertain)
				}
			})
		}
	}
}

// The blocks that no client wrote keep their content, although their regions have no dirty bits.
func TestPowerCutDuringAnUnshare(t *testing.T) {
	l := newUnshareLab(t)
	l.snapshot(volB)
	random := rand.New(rand.NewPCG(1, 1))
	var crashes []vfs.FS
	l.before = func(vfstest.Op) {
		crashes = append(crashes, l.mem.Crash(0), l.mem.Crash(1), l.mem.Crash(random.Uint64()))
	}
	l.scatter()
	testkit.Check(t, l.image.Sync())
	l.before = nil
	l.expect(1)
	for n, fs := range crashes {
		d := openDisk(t, fs)
		after := get(t, getImage(t, d, volA), 0, pieceSize)
		for at := 0; at < pieceSize; at += sectorSize {
			if b := after[at]; b != 1 && b != l.content[at] || bytes.Count(after[at:at+sectorSize], []byte{b}) != sectorSize {
				t.Fatalf("crash %d: the sector at %d is neither old nor new", n, at)
			}
		}
		isAll(t, get(t, getImage(t, d, volB), 0, pieceSize), 1)
	}
	l.image = getImage(t, openDisk(t, l.mem.Crash(0)), volA)
	l.expect(0)
}
