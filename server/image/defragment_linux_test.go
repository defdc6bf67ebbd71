package image

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/upkeep"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// agedLab is a fragmented volume with checksums on XFS.
type agedLab struct {
	*mounted
	mode    Mode
	disk    *Disk
	image   *Image
	content []byte
	log     strings.Builder
	hook    atomic.Pointer[vfstest.Hook]
}

func newAgedLab(t *testing.T, mode Mode, size int) *agedLab {
	t.Helper()
	l := &agedLab{mounted: mount(t, "xfs"), mode: mode, content: vfs.AlignedBuffer(size)}
	_, _ = rand.NewChaCha8([32]byte{}).Read(l.content)
	_, err := Init(vfs.OS{}, l.point, labCluster, agedGeometry)
	testkit.Check(t, err)
	l.start()
	l.image = summedImage(t, l.disk, volA, int64(size))
	testkit.Check(t, errors.Join(do(l.image, put(1, 0, l.content)), l.image.Sync()))
	l.age()
	return l
}

var agedGeometry = block.Geometry{ExtentSize: 64 << 20}

func (l *agedLab) start() {
	fs := vfstest.Inject(vfs.OS{}, func(op vfstest.Op) error {
		if hook := l.hook.Load(); hook != nil {
			return (*hook)(op)
		}
		return nil
	})
	l.disk = openDisk(l.t, fs, func(c *Config) {
		*c = l.config(l.mode)
		c.Geometry, c.Log = agedGeometry, slog.New(slog.NewTextHandler(&l.log, nil))
	})
}

// file opens a file beside the volumes.
func (l *agedLab) file(name string) vfs.File {
	f, err := l.disk.device.Dir.Open(name, vfs.Create)
	testkit.Check(l.t, err)
	return f
}

// age gives every other page of 8 KiB a new place, as writes between reflinked snapshots do.
func (l *agedLab) age() {
	f := l.file("pages")
	defer f.Close()
	testkit.Check(l.t, device.WriteAll(f, l.content))
	for off := int64(0); off < l.image.Size(); off += 4 * grain {
		testkit.Check(l.t, l.image.source().Data.Raw.CloneRange(f, off, off, 2*grain))
	}
	testkit.Check(l.t, errors.Join(f.Truncate(0), f.Sync()))
}

// round calls Defragment, and counts its file operations by kind. before may be nil.
func (l *agedLab) round(before vfstest.Hook) map[string]int {
	calls := map[string]int{}
	var hook vfstest.Hook
	hook = func(op vfstest.Op) error {
		if calls[op.Kind]++; before == nil {
			return nil
		}
		l.hook.Store(nil)
		defer l.hook.Store(&hook)
		return before(op)
	}
	l.hook.Store(&hook)
	defer l.hook.Store(nil)
	l.disk.Defragment(func() bool { return true })
	return calls
}

// change increments a byte of a block.
func (l *agedLab) change(off int64) error {
	l.content[off]++
	return writeFastest(l.image, put(2, off, l.content[off:][:grain]))
}

// expect checks the content, and that the image has at most so many fragments.
func (l *agedLab) expect(fragments int) {
	l.t.Helper()
	hasContent(l.t, l.disk, volA, l.content)
	if got := fragmentsIn(l.t, getImage(l.t, l.disk, volA), 0, int64(len(l.content))); got > fragments {
		l.t.Errorf("%d fragments, want at most %d; the log is:\n%s", got, fragments, &l.log)
	}
	if held := l.disk.device.Space.Held(); held != 0 {
		l.t.Errorf("%d bytes of credit are still held", held)
	}
}

// scanReads counts the device's reads for a sequential read of an image.
func (l *agedLab) scanReads(i *Image) int {
	reads := func() (n int) {
		device := l.disk.where.Device
		stat, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(device), unix.Minor(device)))
		testkit.Check(l.t, err)
		var merged int // the queue joins the pages that age has left adjacent
		_, err = fmt.Sscan(string(stat), &n, &merged)
		testkit.Check(l.t, err)
		return n + merged
	}
	before, p := reads(), vfs.AlignedBuffer(pieceSize)
	for off := int64(0); off < i.Size(); off += pieceSize {
		testkit.Check(l.t, i.ReadAt(p, off))
	}
	return reads() - before
}

func TestDefragmentedImageReadsLikeANewOne(t *testing.T) {
	t.Parallel()
	for _, pieces := range []int{3, 30} {
		l := newAgedLab(t, Direct, pieces*pieceSize)
		fresh := summedImage(t, l.disk, volB, l.image.Size())
		testkit.Check(t, do(fresh, put(1, 0, l.content)))
		aged, used, syncs := l.scanReads(l.image), spaceUsed(t, l.disk), l.disk.Counters().RecordSyncs
		synced := false
		calls := l.round(func(op vfstest.Op) error {
			synced = op.Kind == "datasync" || synced && op.Kind != "write"
			if op.Kind != "deduplicate" {
				return nil
			}
			if n := fragmentsIn(t, l.image, op.Offset, op.Offset+op.Length); n > stepFragments || !synced {
				t.Errorf("a step has %d fragments; its copy is synced: %v", n, synced)
			}
			if private, _ := l.image.source().Data.Raw.Mapped(0, op.Offset); !private {
				t.Error("earlier steps are still shared")
			}
			if extra := spaceUsed(t, l.disk) - used; extra > 2*pieceSize {
				t.Errorf("the work takes %d bytes", extra)
			}
			return nil
		})
		after, ideal := l.scanReads(l.image), l.scanReads(fresh)
		t.Logf("%d MiB: %d device reads when aged, %d afterwards, %d when new; calls: %v", pieces, aged, after, ideal, calls)
		if aged < 100*pieces || after > ideal+pieces || calls["deduplicate"] == 0 {
			t.Error("the image does not read like a new one")
		}
		if c := l.disk.Counters(); c.Defragmented != uint64(len(l.content)) || c.RecordSyncs != syncs || !strings.Contains(l.log.String(), "image defragmented") {
			t.Errorf("the counters are %+v, and the log is %q", c, &l.log)
		}
		l.expect(pieces)
		testkit.Check(t, l.change(0))
		if busy, idle := l.round(nil), l.round(nil); busy["map"] > 3 || busy["read"] > 0 || idle["map"] > 0 {
			t.Errorf("a healthy image costs %v, and an idle one %v", busy, idle)
		}
	}
}

func TestDefragmentingWaitsUntilNothingIsShared(t *testing.T) {
	t.Parallel()
	l := newAgedLab(t, Direct, 4*pieceSize)
	testkit.Check(t, errors.Join(l.image.StartClone(into(l.image, volB, 1)), l.image.FinishClone(t.Context(), volB)))
	if first, next := l.round(nil), l.round(nil); first["write"] > 0 || first["map"] != 2*4 || next["map"] != 2 {
		t.Errorf("two shared images cost %v, and then %v", first, next)
	}
	// XFS would free an unlinked file at some later time.
	testkit.Check(t, os.Truncate(filepath.Join(l.point, device.VolumesDir, volB.String(), datafile.FileName), 0))
	l.round(nil)
	l.expect(4)
}

func TestDefragmentingContinuesWhereACloneStoppedIt(t *testing.T) {
	t.Parallel()
	l := newAgedLab(t, Direct, 4*pieceSize)
	clone := l.file("clone")
	defer clone.Close()
	for _, pieces := range []uint64{3, 5} {
		l.age()
		l.disk.Defragment(func() bool {
			if l.disk.Counters().Defragmented == pieces*pieceSize {
				testkit.Check(t, clone.CloneRange(l.image.source().Data.Raw, 0, 0, l.image.Size()))
			}
			return true
		})
		testkit.Check(t, clone.Truncate(0))
	}
	if n := fragmentsIn(t, l.image, 3*pieceSize, 4*pieceSize); n > fewFragments {
		t.Errorf("the last piece still has %d fragments", n)
	}
	l.round(nil)
	l.expect(4)
}

func TestDefragmentingResumesAfterARestart(t *testing.T) {
	t.Parallel()
	l := newAgedLab(t, Buffered, 3*pieceSize)
	l.disk.Defragment(func() bool { return false })
	testkit.Check(t, l.disk.Close())
	l.start()
	if l.round(nil); l.disk.Counters().Defragmented != 2*pieceSize {
		t.Errorf("the counters are %+v", l.disk.Counters())
	}
	l.expect(3)
}

func TestDefragmentingKeepsHoles(t *testing.T) {
	t.Parallel()
	const hole = 16 * grain
	l := newAgedLab(t, Direct, pieceSize)
	free := func(op block.Op, off int64) {
		clear(l.content[off:][:hole])
		testkit.Check(t, do(l.image, erase(op, op == block.OpZero, off, hole)))
	}
	free(block.OpTrim, 8*hole)
	free(block.OpZero, 12*hole)
	late := sync.OnceFunc(func() { free(block.OpTrim, hole) })
	l.round(func(op vfstest.Op) error {
		if op.Kind == "read" { // the copy gets the hole's zeros
			late()
		}
		return nil
	})
	for _, off := range []int64{hole, 8 * hole, 12 * hole} {
		if at, err := l.image.source().Data.Raw.SeekData(off); at != off+hole {
			t.Errorf("the hole at %d ends at %d: %v", off, at, err)
		}
	}
	l.expect(stepFragments + 4)
}

func TestDefragmentingCopiesAChangedStepAgain(t *testing.T) {
	t.Parallel()
	for _, mode := range []Mode{Buffered, Direct} {
		l := newAgedLab(t, mode, pieceSize)
		seen := map[int64]bool{}
		l.round(func(op vfstest.Op) error {
			if op.Kind != "deduplicate" || seen[op.Offset] {
				return nil
			}
			seen[op.Offset] = true
			return l.change(op.Offset)
		})
		if l.expect(1); len(seen) == 0 {
			t.Error("no step was changed")
		}
	}
}

func TestDefragmentingABaseUnderWrites(t *testing.T) {
	t.Parallel()
	const pieces, writers = 8, 4
	for _, mode := range []Mode{Buffered, Direct} {
		l := newAgedLab(t, mode, pieces*pieceSize)
		clone, snapshot := into(l.image, volB, 1), bytes.Clone(l.content)
		clone.Snapshot = true
		testkit.Check(t, errors.Join(l.image.StartClone(clone), l.image.FinishClone(t.Context(), volB)))
		var wg sync.WaitGroup
		var done atomic.Bool
		for w := range int64(writers) {
			wg.Go(func() {
				for p := make([]byte, grain); !done.Load(); {
					off := (rand.Int64N(pieces*pieceSize/grain/writers)*writers + w) * grain
					err := l.image.ReadAt(p, off)
					same := bytes.Equal(p, l.content[off:][:grain])
					if err = errors.Join(err, l.change(off)); err != nil || !same {
						t.Errorf("%v: the block at %d is right: %v, %v", mode, off, same, err)
						return
					}
				}
			})
		}
		l.disk.Defragment(func() bool { return true })
		done.Store(true)
		wg.Wait()
		testkit.Check(t, l.image.Sync())
		t.Logf("%v: %d fragments remain", mode, fragmentsIn(t, l.image, 0, l.image.Size()))
		l.disk.place(volA).scanned = upkeep.ScanResult{}
		l.round(nil)
		l.expect(pieces * fewFragments)
		hasContent(t, l.disk, volB, snapshot)
	}
}

func TestDefragmentingBacksOff(t *testing.T) {
	t.Parallel()
	l := newAgedLab(t, Direct, 2*pieceSize)
	for _, c := range []struct {
		kind string // of the operation that fails in the first piece
		err  error  // nil: a client writes before it
		left int    // fragments
	}{
		{"deduplicate", nil, 129}, {"read", block.ErrIO, 129},
		{"write", block.ErrIO, 256}, {"datasync", block.ErrIO, 256}, {"deduplicate", block.ErrNoSpace, 256},
	} {
		var scans []int
		for n := range 14 {
			calls := l.round(func(op vfstest.Op) error {
				if op.Kind != c.kind || op.Offset >= pieceSize {
					return nil
				}
				if c.err == nil {
					return l.change(op.Offset)
				}
				return c.err
			})
			if calls["map"] > 0 {
				scans = append(scans, n)
			}
		}
		if !slices.Equal(scans, []int{0, 2, 6}) {
			t.Errorf("%+v: scans in the rounds %v", c, scans)
		}
		l.expect(c.left)
		l.round(nil)
		l.expect(2)
		l.age()
	}
}

func TestDefragmentingWorksOnANearlyFullDisk(t *testing.T) {
	t.Parallel()
	l := newAgedLab(t, Direct, 4*pieceSize)
	stuffing, u := l.file("stuffing"), testkit.Must(l.disk.Usage())
	defer stuffing.Close()
	testkit.Check(t, stuffing.ZeroRange(0, u.Available-u.Capacity/25))
	l.round(nil)
	l.expect(4 * fewFragments)
}

func TestDefragmentingNeedsContiguousFreeSpace(t *testing.T) {
	t.Parallel()
	l := newAgedLab(t, Direct, pieceSize)
	stuffing := l.file("stuffing")
	defer stuffing.Close()
	u, err := l.disk.Usage()
	testkit.Check(t, errors.Join(err, stuffing.ZeroRange(0, u.Available-u.Capacity/100)))
	if calls := l.round(nil); calls["zero"]+calls["read"] > 0 || !strings.Contains(l.log.String(), "free space") {
		t.Errorf("the calls are %v, and the log is %q", calls, &l.log)
	}
}

// cutPower shuts XFS down without writing data back.
func (l *agedLab) cutPower(keepLog bool) {
	const goingDown, logFlush, noLogFlush = 0x8004587d, 1, 2 // from xfs_fs.h
	f, err := os.Open(l.point)
	testkit.Check(l.t, err)
	defer f.Close()
	testkit.Check(l.t, unix.IoctlSetPointerInt(int(f.Fd()), goingDown, map[bool]int{true: logFlush, false: noLogFlush}[keepLog]))
}

func TestPowerCutWhileDefragmenting(t *testing.T) {
	t.Parallel()
	l := newAgedLab(t, Direct, 4*stepFragments*grain)
	for _, keepLog := range []bool{true, false} {
		for at, reached := 1, true; reached; at++ {
			left := at
			l.round(func(op vfstest.Op) error {
				if !slices.Contains([]string{"unlink", "datasync", "deduplicate", "punch"}, op.Kind) {
					return nil
				}
				if left--; left != 0 {
					return nil
				}
				if !keepLog { // a flushed write to a moved block must survive
					testkit.Check(t, errors.Join(l.change(0), l.image.Sync()))
				}
				l.cutPower(keepLog)
				return nil
			})
			reached = left <= 0
			_ = l.disk.Close()
			testkit.Check(t, loopdisk.Remount(l.mounted.file, l.point))
			l.start()
			l.image = getImage(t, l.disk, volA)
			l.round(nil)
			l.expect(fewFragments)
			l.age()
		}
	}
}
