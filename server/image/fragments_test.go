package image

import (
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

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
		"removal":    {func(i *Image) error { return i.Settle(1, nil, []block.GroupIndex{0}) }, true},
		"background": {func(i *Image) error { return i.FinishClone(t.Context(), volB) }, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			excused := false
			d, on := hookedDisk(t, "clone", func(d *Disk, _ vfstest.Op) {
				time.Sleep(longOperation)
				excused = d.Congested()
			})
			i := newImage(t, d, volA, extent)
			testkit.Check(t, do(i, put(1, 0, fill(1, extent))))
			testkit.Check(t, i.StartClone(into(i, volB, 1)))
			on.Store(true)
			if testkit.Check(t, c.work(i)); excused != c.excused {
				t.Errorf("%s: the last region was excused: %t", name, excused)
			}
		})
	}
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
	const size = 2 * maxStatusSteps * extent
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
