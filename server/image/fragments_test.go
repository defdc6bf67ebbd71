package image

import (
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestLongTrimCountsAsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const steps = 3
		var d *Disk
		excused := 0
		d = openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
			if op.Kind == "punch" {
				if time.Sleep(device.LongOperation); d.Congested() {
					excused++
				}
			}
			return nil
		}))
		i := newImage(t, d, volA, steps*datafile.StepBytes)
		testkit.Check(t, i.Birth(1, allRuns(i)))
		for n := range int64(steps) {
			testkit.Check(t, do(i, put(1, n*datafile.StepBytes, fill(1, grain))))
		}
		if testkit.Check(t, do(i, erase(block.OpTrim, false, 0, i.Size()))); excused != steps-1 {
			t.Errorf("%d steps were excused, want all but the first", excused)
		}
	})
}

// hookedDisk returns a disk that calls hook before each call of one kind, while on is set.
func hookedDisk(t *testing.T, kind string, hook func(*Disk, vfstest.Op)) (d *Disk, on *atomic.Bool) {
	t.Helper()
	on = new(atomic.Bool)
	d = openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
		if on.Load() && op.Kind == kind {
			hook(d, op)
		}
		return nil
	}))
	return d, on
}

func TestCloningIsProgressOnlyForARequest(t *testing.T) {
	for name, c := range map[string]struct {
		work    func(*Image) error
		excused bool
	}{
		"trim":       {func(i *Image) error { return do(i, erase(block.OpTrim, false, 0, extent)) }, true},
		"removal":    {func(i *Image) error { return i.Settle(1, nil, []block.RunIndex{0}) }, true},
		"background": {func(i *Image) error { return i.FinishCut(t.Context(), volB) }, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			excused := false
			d, on := hookedDisk(t, "clone", func(d *Disk, _ vfstest.Op) {
				time.Sleep(device.LongOperation)
				excused = d.Congested()
			})
			i := newImage(t, d, volA, extent)
			testkit.Check(t, do(i, put(1, 0, fill(1, extent))))
			testkit.Check(t, i.Cut(into(i, volB, 1)))
			on.Store(true)
			if testkit.Check(t, c.work(i)); excused != c.excused {
				t.Errorf("%s: the last region was excused: %t", name, excused)
			}
		})
	}
}

func TestLongTrimsFinishOneByOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, on := hookedDisk(t, "punch", func(*Disk, vfstest.Op) { time.Sleep(time.Second) })
		lengths := []int64{datafile.BatchSteps + 20, 10, 10, 1} // in steps
		i := newImage(t, d, volA, (datafile.BatchSteps+41)*datafile.StepBytes)
		testkit.Check(t, i.Birth(1, allRuns(i)))
		for off := int64(0); off < i.Size(); off += datafile.StepBytes {
			testkit.Check(t, do(i, put(1, off, fill(1, grain))))
		}
		on.Store(true)
		var trims sync.WaitGroup
		began, next, ends := time.Now(), int64(0), make([]int, len(lengths))
		for n, steps := range lengths {
			trim := erase(block.OpTrim, false, next, steps*datafile.StepBytes)
			trims.Go(func() {
				testkit.Check(t, do(i, trim))
				ends[n] = int(time.Since(began).Seconds())
			})
			synctest.Wait()
			next += steps * datafile.StepBytes
		}
		if trims.Wait(); !slices.Equal(ends, []int{datafile.BatchSteps + 41, datafile.BatchSteps + 13, datafile.BatchSteps + 22, 4}) {
			t.Errorf("the trims ended after %v steps", ends)
		}
	})
}

func TestFillDoesNotWaitForAColdRelative(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		loaded := make(chan struct{})
		defer close(loaded)
		d, on := hookedDisk(t, "open", func(*Disk, vfstest.Op) { <-loaded })
		content, i := fill(1, grain), newImage(t, d, volA, extent)
		testkit.Check(t, do(newImage(t, d, volB, extent), put(1, 0, content)))
		on.Store(true)
		_, err := i.Fill(fillOf(0, content), []block.VolumeID{volB})
		if on.Store(false); err != nil || !slices.Equal(get(t, i, 0, grain), content) {
			t.Errorf("the block was not written: %v", err)
		}
	})
}

func TestStatusOfAHoleLoadsFewChecksumPages(t *testing.T) {
	const size = 2 * plain.MaxStatusSteps * extent
	fs := labFS(t)
	d := openDisk(t, fs)
	i := summedImage(t, d, volA, size)
	for off := int64(0); off < size; off += extent {
		testkit.Check(t, do(i, put(1, off, fill(1, grain))))
		age(t, i)
		testkit.Check(t, do(i, erase(block.OpTrim, false, off, extent/2)))
		age(t, i)
	}
	testkit.Check(t, d.Close())
	i = getImage(t, openDisk(t, fs), volA)
	testkit.Check(t, i.SetChecksums(true))
	got, err := i.Status(nil, 0, size, 9)
	if err != nil || len(got) != 1 || !got[0].Hole || got[0].Length == size {
		t.Errorf("got %v, %v; want a part of the hole", got, err)
	}
}
