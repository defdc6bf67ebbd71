package primary

import (
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/server/primary/core"
)

// A volume is tracked while it is open or closed as idle, until it has another primary.
func TestTracks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, nil)
		id := r.meta.m.Volume.ID
		expect := func(want bool, when string) {
			t.Helper()
			synctest.Wait()
			if got := r.m.Tracks(id); got != want {
				t.Errorf("%s: Tracks returned %t", when, got)
			}
		}
		expect(false, "before the first session")
		r.open("").d.Disconnect()
		expect(true, "while open")
		r.m.retire(r.m.opened(id), core.ErrIdle)
		expect(true, "after closing as idle")
		r.meta.edit(func(m *core.Map) { m.Node = "another" })
		r.m.Changed(id)
		expect(false, "after a grant to another node")
	})
}
