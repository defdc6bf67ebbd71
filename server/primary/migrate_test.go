package primary

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// An extent group migrates, and is removed from its old disk while BLOCK_STATUS is querying that
// disk.
func TestStatusOfARunThatMoves(t *testing.T) {
	r := newRig(t, nil)
	to := r.addFar(1, 2*rigSize)[0]
	c := r.open("/1/1")
	c.must(c.write(0, bytes.Repeat([]byte{1}, 64<<10)))
	r.disk.asked = func() {
		r.disk.asked = nil
		r.meta.edit(func(m *core.Map) {
			drain(m, r.disk.disk, to.disk)
		})
		r.m.Changed(r.meta.m.Volume.ID)
		testkit.Eventually(t, 10*time.Second, "the disk has forgotten the run", func() (gone bool) {
			r.disk.set(func() { gone = !r.disk.allocated[0] })
			return gone
		})
	}
	got, err := c.d.Status(nil, 0, 64<<10, 64)
	c.must(err)
	if want := []block.Status{{Length: 64 << 10}}; !slices.Equal(got, want) {
		t.Errorf("%+v, want %+v", got, want)
	}
}

// The volume is handed over while the migration of its only replica is committed but in doubt. The
// final sync must include the new disk.
func TestMoveAndHandOver(t *testing.T) {
	r := newRig(t, nil)
	to := r.addFar(1, 2*rigSize)[0]
	c := r.open("/1/1")
	c.must(c.write(0, block4k(1)))
	r.meta.edit(func(m *core.Map) {
		drain(m, r.disk.disk, to.disk)
		r.meta.lose = func(call string) error {
			if call == "MoveExtentGroup" {
				r.meta.fail = func(string) error { return block.ErrUnavailable }
				return block.ErrUnknown
			}
			return nil
		}
	})
	r.m.Changed(r.meta.m.Volume.ID)
	testkit.Eventually(t, 10*time.Second, "the run has moved", func() bool {
		return r.read(func(m *core.Map) bool { return m.ExtentGroups[0].Disks[0] == to.disk })
	})
	c.must(c.write(0, block4k(2)))
	before := 0
	to.set(func() { before = to.syncs })
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	_ = r.m.HandOver(ctx, r.meta.m.Volume.ID, func(context.Context, bool) error { return nil })
	to.set(func() {
		if to.syncs == before && string(to.data[:4096]) == string(block4k(2)) && c.s.moved.Load() > 0 {
			t.Error("what was acknowledged was never synced on the only disk that the run is on now")
		}
	})
}

// A volume is closed abruptly while it is requesting a migration target.
func TestMoveOfAClosedVolume(t *testing.T) {
	r := newRig(t, nil)
	to := r.addFar(1, 2*rigSize)[0]
	c := r.open("/1/1")
	c.must(c.write(0, block4k(1)))
	asked, answer := make(chan struct{}), make(chan struct{})
	r.meta.edit(func(m *core.Map) {
		drain(m, r.disk.disk, to.disk)
		r.meta.fail = func(call string) error {
			if call == "replace" {
				r.meta.fail = nil
				close(asked)
				<-answer
			}
			return nil
		}
	})
	v := r.m.opened(r.meta.m.Volume.ID)
	r.m.Changed(v.id)
	<-asked
	release := r.disk.hang("Write")
	c.send(&block.Request{Op: block.OpWrite, Length: 4096, Data: block4k(2)})
	testkit.Eventually(t, 10*time.Second, "the write", func() bool { v.mu.Lock(); defer v.mu.Unlock(); return v.core.Running() > 0 })
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	if err := v.close(ctx); !errors.Is(err, block.ErrUnavailable) {
		t.Fatal(err)
	}
	close(answer)
	release()
	testkit.Eventually(t, 10*time.Second, "the place for moves is free again", func() bool { return len(r.m.migrations) == 0 })
}
