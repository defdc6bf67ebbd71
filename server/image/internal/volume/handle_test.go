package volume_test

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device/devicetest"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/image/internal/volume/volumetest"
)

// user is a content whose writes all need space, or none does.
type user struct{ inPlace bool }

func (user) NoteReserved(*block.IO)             {}
func (u user) OverwritesInPlace(*block.IO) bool { return u.inPlace }

func newHandle(t *testing.T) (*volume.Handle, *devicetest.Disk) {
	t.Helper()
	c := volumetest.New(devicetest.New(t))
	testkit.Check(t, c.Create(volumetest.A, index.Link{}))
	v, _ := c.Open(volumetest.A)
	v.SetSpaceUser(user{})
	return v, c.Disk
}

func TestCreditLastsUntilAWriteIsDone(t *testing.T) {
	v, d := newHandle(t)
	w := &block.IO{Op: block.OpWrite, Offset: grid.Grain - 512, Length: 1024} // in two blocks
	for _, result := range []error{nil, block.ErrNoSpace} {
		testkit.Check(t, v.Reserve(w))
		done, err := v.WriteWith(w, func() error { return volume.ErrMustWait })
		if done || err != nil || d.Space.Held() != 2*grid.Grain {
			t.Fatalf("a declined write is done: %t, %v, and holds %d bytes", done, err, d.Space.Held())
		}
		done, err = v.WriteWith(w, func() error { return result })
		if !done || !errors.Is(err, result) || d.Space.Held() != 0 {
			t.Fatalf("its repetition is done: %t, %v, and holds %d bytes", done, err, d.Space.Held())
		}
	}
}

func TestFullDiskRefusesOnlyWritesThatNeedSpace(t *testing.T) {
	for _, c := range []struct {
		w       block.IO
		inPlace bool
		want    error
	}{
		{block.IO{Op: block.OpWrite}, false, block.ErrNoSpace},
		{block.IO{Op: block.OpWrite}, true, nil},
		{block.IO{Op: block.OpZero, NoHole: true}, false, block.ErrNoSpace},
		{block.IO{Op: block.OpZero}, false, nil},
		{block.IO{Op: block.OpTrim}, false, nil},
		{block.IO{Op: block.OpTrim, Offset: volumetest.Size}, false, block.ErrInvalid},
	} {
		v, d := newHandle(t)
		v.SetSpaceUser(user{c.inPlace})
		d.Mem.SetCapacity(0)
		testkit.Must(d.Space.Refresh())
		c.w.Length = grid.Grain
		if err := v.Reserve(&c.w); !errors.Is(err, c.want) || err != nil && d.Space.Held() != 0 {
			t.Errorf("%+v: %v, with %d bytes held", c, err, d.Space.Held())
		}
	}
}

func TestSyncCoversOnlyEarlierWrites(t *testing.T) {
	v, _ := newHandle(t) // the open counts as a write
	flushes := 0
	for _, want := range []int{1, 2, 2} {
		testkit.Check(t, v.SyncWith(func() error {
			if flushes++; flushes == 1 {
				v.WriteCount.NoteWrite()
			}
			return nil
		}))
		if flushes != want {
			t.Fatalf("%d flushes, want %d", flushes, want)
		}
	}
}

func TestOperationsEndWithTheHandleOrItsDisk(t *testing.T) {
	for want, end := range map[error]func(*volume.Handle){
		block.ErrShutdown: func(v *volume.Handle) { v.Shut(func() {}) },
		block.ErrIO:       func(v *volume.Handle) { _ = v.Disk.Fail(errors.New("broken")) },
	} {
		v, _ := newHandle(t)
		end(v)
		if err := v.Do(func() error { return nil }); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}
