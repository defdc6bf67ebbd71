package kernel_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// B041: every detach fails while the device is held open, and succeeds once it is closed.
func TestB041HeldOpen(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		release := r.f.Open(d.Index, "process 42 (dd)")
		for range 3 {
			err := m.Detach(context.Background(), v.Volume)
			if !errors.Is(err, block.ErrInUse) || !strings.Contains(err.Error(), "process 42 (dd)") {
				t.Errorf("Detach: %v", err)
			}
		}
		if err := <-r.f.Start(d.Index); err != nil {
			t.Errorf("it was touched: %v", err)
		}
		release()
		r.detach(m, v)
		r.noResidue()
	})
}

// B041: a device held by an invisible process becomes a zombie, and detach fails until it is gone.
func TestB041Zombie(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		r.f.OpenUnseen(d.Index)
		for range 3 {
			if err := m.Detach(context.Background(), v.Volume); !errors.Is(err, block.ErrInUse) {
				t.Errorf("Detach: %v", err)
			}
			if c, err := condition(m, v); err != nil || c.Health != kernel.Zombie {
				t.Errorf("Condition: %+v, %v", c, err)
			}
			time.Sleep(time.Minute)
		}
		now := r.attach(m, v) // beside the zombie, which reaches no server any more
		if now.Index == d.Index {
			t.Error("the zombie was used again")
		}
		if found, err := m.Find(v.Volume); err != nil || found.Index != now.Index {
			t.Errorf("Find: %+v, %v", found, err)
		}
		time.Sleep(5 * time.Minute)
		if err := <-r.f.Start(now.Index); err != nil {
			t.Error(err)
		}
		r.f.CloseUnseen(d.Index)
		r.detach(m, v)
		r.noResidue()
	})
}

// B043, B045: mounted here, or in another namespace: refused, and nothing is done.
func TestB043Mounted(t *testing.T) {
	t.Parallel()
	for _, where := range []string{"/var/lib/x", ""} {
		serialBubble(t, func(t *testing.T, r *rig) {
			m, stop := r.run()
			defer stop()
			v := r.volume()
			d := r.attach(m, v)
			unmount := r.f.Mount(d.Index, where)
			if err := m.Detach(context.Background(), v.Volume); !errors.Is(err, block.ErrInUse) || !strings.Contains(err.Error(), where) {
				t.Errorf("Detach: %v", err)
			}
			if err := <-r.f.Start(d.Index); err != nil {
				t.Errorf("it was touched: %v", err)
			}
			unmount()
			r.detach(m, v)
			r.noResidue()
		})
	}
}

// B043: no opener is visible any more, but write-back is in progress. The device stays until it
// completes.
func TestB043PagesAreStillWritten(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		r.f.OpenUnseen(d.Index)
		r.one.Park(v, true)
		page := r.f.Start(d.Index)
		time.Sleep(time.Millisecond)
		if err := m.Detach(context.Background(), v.Volume); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("Detach: %v", err)
		}
		r.one.Park(v, false)
		if err := <-page; err != nil {
			t.Errorf("the page is lost: %v", err)
		}
		r.f.CloseUnseen(d.Index)
		r.detach(m, v)
		r.noResidue()
	})
}

// B043: a device is left alone if the manager cannot determine whether it is in use.
func TestB043CannotBeOpened(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		unmount := r.f.Mount(d.Index, "")
		r.f.OpenHangs = true
		if err := m.Detach(context.Background(), v.Volume); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("Detach: %v", err)
		}
		if err := <-r.f.Start(d.Index); err != nil {
			t.Errorf("it was touched: %v", err)
		}
		unmount()
		r.f.OpenHangs = false
		r.detach(m, v)
		r.noResidue()
	})
}
