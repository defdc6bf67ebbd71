package kernel_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/client"
)

// Attach stops retrying once the metadata service confirms that its token is outdated, or its epoch
// for the second time.
func TestAttachStopsWhenOutdated(t *testing.T) {
	t.Parallel()
	for _, cause := range []string{"not attached", "lost data"} {
		serialBubble(t, func(t *testing.T, r *rig) {
			m := r.manager()
			defer m.Close()
			v := r.volume(r.two) // the server that the attachment names denies access
			raise := func() {
				r.f.Change(func() { v.Epoch++ })
				r.attachment(v, oneHost)
			}
			time.AfterFunc(2*time.Second, func() {
				if cause == "not attached" {
					r.md.Remove(v.Volume)
					return
				}
				raise()
			})
			if cause == "lost data" {
				time.AfterFunc(time.Second/2, raise)
			}
			began := time.Now()
			_, err := m.Attach(t.Context(), v.Volume, false)
			if took := time.Since(began); !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), cause) || took > 3*time.Second {
				t.Errorf("%s: after %v: %v", cause, took, err)
			}
			r.noResidue()
		})
	}
}

// After all servers have lost power, the first connection opens the volume, which raises its epoch.
// A new device has written nothing, so that is no reason to fail its attach.
func TestAttachFollowsARisenEpoch(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v := r.volume()
		r.f.Change(func() { v.Epoch++ })
		time.AfterFunc(time.Second, func() { r.attachment(v, oneHost) })
		if d := r.attach(m, v); d.Epoch != 2 {
			t.Errorf("the device has epoch %d", d.Epoch)
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// An attempt that the deadline interrupts does not hide why the earlier ones failed.
func TestAttachTimeoutKeepsTheCause(t *testing.T) {
	t.Parallel()
	for _, addresses := range [][]string{{oneHost}, {oneHost, another}} {
		serialBubble(t, func(t *testing.T, r *rig) {
			m := r.manager()
			defer m.Close()
			v := r.volume()
			r.attachment(v, addresses...)
			r.one.Say(func(e *client.Export) { e.Size = 2 * gib })
			r.two.Stop()
			time.AfterFunc(100*time.Millisecond, r.one.Stop)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := m.Attach(ctx, v.Volume, false); !strings.Contains(fmt.Sprint(err), "the server reports a volume size of") {
				t.Errorf("%v: %v", addresses, err)
			}
		})
	}
}

// A call that arrives after its deadline blames no other call.
func TestExpiredCallBlamesNoOther(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v := r.volume()
		r.attach(m, v)
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		for range 50 { // select chooses at random
			if err := m.Detach(ctx, v.Volume); strings.Contains(fmt.Sprint(err), "another") {
				t.Fatal(err)
			}
		}
	})
}

// The caller is not told to retry the growth of a device that has ended.
func TestResizeOfEndedDevice(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v := r.volume()
		defer r.f.Mount(r.attach(m, v).Index, "/mnt")()
		if err := m.Fail(t.Context(), v.Volume, "given up"); !errors.Is(err, block.ErrInUse) {
			t.Fatal(err)
		}
		if _, err := m.Resize(t.Context(), v.Volume, 2*gib); !errors.Is(err, block.ErrPrecondition) {
			t.Error(err)
		}
	})
}
