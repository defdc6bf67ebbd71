package datafile

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/device/devicetest"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const grain = grid.Grain

// newFile returns an empty data file on a disk.
func newFile(t *testing.T, d *devicetest.Disk, size int64) *File {
	t.Helper()
	dir := d.ImageDir("image")
	testkit.Check(t, device.WriteNew(dir, FileName, func(f vfs.File) error { return f.Truncate(size) }))
	f, _, err := Open(d.Device, dir)
	testkit.Check(t, err)
	return f
}

// writeEvery writes a block at each multiple of a distance.
func writeEvery(t *testing.T, f *File, distance, size int64) {
	t.Helper()
	for off := int64(0); off < size; off += distance {
		testkit.Check(t, f.WriteData(bytes.Repeat([]byte{1}, grain), off))
	}
}

func TestDirectIOTakesAnyRange(t *testing.T) {
	const size, seed = 2*device.BounceSize + 4*grain, 1
	d, random := devicetest.New(t), rand.New(rand.NewPCG(seed, 0))
	d.Direct = true
	f, want := newFile(t, d, size), make([]byte, size)
	d.Before = func(op vfstest.Op) {
		if op.Offset%grain != 0 || op.Length%grain != 0 {
			t.Fatalf("seed %d: %+v is not aligned", seed, op)
		}
	}
	for n := range 100 {
		off := random.Int64N(4*grain/512) * 512
		p := bytes.Repeat([]byte{byte(n)}, []int{512, 1024, grain, grain + 512, 2 * device.BounceSize}[n%5])
		copy(want[off:], p)
		testkit.Check(t, f.WriteData(p, off))
		got := make([]byte, off+int64(len(p))+grain/2)[512:]
		if got = got[:min(len(got), size-512)]; f.ReadData(got, 512) != nil || !bytes.Equal(got, want[512:][:len(got)]) {
			t.Fatalf("seed %d: the content is wrong after %d bytes at %d", seed, len(p), off)
		}
	}
}

func TestPartOfAnUnreadableBlockIsNotWritten(t *testing.T) {
	d := devicetest.New(t)
	d.Direct = true
	f := newFile(t, d, grain)
	testkit.Check(t, d.Rules.Add("read head.img * eio"))
	if err := f.WriteData(make([]byte, 512), 512); !errors.Is(err, block.ErrCorrupt) || errors.Is(err, block.ErrIO) {
		t.Errorf("got %v, want only ErrCorrupt", err)
	}
	testkit.Check(t, f.WriteData(make([]byte, grain+1)[1:], 0)) // a whole block needs no read
}

func TestTrimWithoutHolesWritesOnlyOverData(t *testing.T) {
	const size = 8 * grain
	d := devicetest.New(t)
	f := newFile(t, d, size)
	writeEvery(t, f, 4*grain, size)
	testkit.Check(t, errors.Join(d.Rules.Add("punch head.img * unsupported"), f.Trim(0, size)))
	p := make([]byte, size)
	if testkit.Check(t, f.ReadData(p, 0)); !grid.AllZeros(p) || d.TrimsWritten.Load() != 1 {
		t.Errorf("data remains, or %d trims are counted", d.TrimsWritten.Load())
	}
	want := grid.Ranges{{Off: grain, End: 4 * grain}, {Off: 5 * grain, End: size}}
	if m := testkit.Must(f.MapSpace(grid.Range{End: size})); !slices.Equal(m.Holes, want) {
		t.Errorf("the holes are %v, want %v", m.Holes, want)
	}
}

func TestLongTrimCountsAsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const steps = 3
		d, excused := devicetest.New(t), 0
		f := newFile(t, d, steps*stepBytes)
		writeEvery(t, f, stepBytes, steps*stepBytes)
		d.Before = func(op vfstest.Op) {
			if op.Kind == "punch" {
				if time.Sleep(time.Second / 2); d.Congested() {
					excused++
				}
			}
		}
		if testkit.Check(t, f.Trim(0, steps*stepBytes)); excused != steps-1 {
			t.Errorf("%d steps were excused, want all but the first", excused)
		}
	})
}

func TestLongTrimsFinishOneByOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = (batchSteps + 41) * stepBytes
		lengths := []int64{batchSteps + 20, 10, 10, 1} // in steps
		d := devicetest.New(t)
		f := newFile(t, d, size)
		writeEvery(t, f, stepBytes, size)
		d.Before = func(op vfstest.Op) {
			if op.Kind == "punch" {
				time.Sleep(time.Second)
			}
		}
		var trims sync.WaitGroup
		began, next, ends := time.Now(), int64(0), make([]int, len(lengths))
		for n, steps := range lengths {
			off := next
			trims.Go(func() {
				testkit.Check(t, f.Trim(off, steps*stepBytes))
				ends[n] = int(time.Since(began).Seconds())
			})
			synctest.Wait()
			next += steps * stepBytes
		}
		if trims.Wait(); !slices.Equal(ends, []int{batchSteps + 41, batchSteps + 13, batchSteps + 22, 4}) {
			t.Errorf("the trims ended after %v steps", ends)
		}
	})
}
