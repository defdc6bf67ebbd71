package primary

import (
	"context"
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// Unlike a handover, its preparation can fail without any effect on clients.
func TestPrepareHandOver(t *testing.T) {
	r := newRig(t, nil)
	volume, c := r.meta.m.Volume.ID, r.open("")
	c.must(c.write(0, block4k(1)))
	r.disk.set(func() { r.disk.syncs = 0 })
	c.must(r.m.PrepareHandOver(t.Context(), volume))
	gate := make(chan struct{})
	r.disk.set(func() {
		if r.disk.gate = gate; r.disk.syncs == 0 {
			t.Error("the replica was not synced")
		}
	})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := r.m.PrepareHandOver(ctx, volume); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("with a sync that hangs: %v", err)
	}
	r.disk.set(func() { r.disk.gate = nil })
	close(gate)
	c.must(c.write(0, block4k(2)))
}
