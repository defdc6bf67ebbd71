package replica

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestDiskIsSharedWhileVolumesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n neighbours
		a, b := new(seat), new(seat)
		for i, step := range []struct {
			after  time.Duration
			user   *seat
			shared bool
		}{
			{0, a, false},
			{0, a, false},
			{0, b, false}, // a succession
			{sharedFor, a, false},
			{sharedFor / 2, b, true},
			{sharedFor / 2, b, true},
			{sharedFor / 2, b, false},
		} {
			time.Sleep(step.after)
			if n.use(step.user); n.shared() != step.shared {
				t.Errorf("step %d: shared: %v", i, !step.shared)
			}
		}
	})
}
