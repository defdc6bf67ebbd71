package stall_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/stall"
)

func TestTimerFollowsACount(t *testing.T) {
	var timer stall.Timer
	for n, c := range []struct {
		count uint64
		ticks int
	}{{0, 1}, {0, 2}, {5, 0}, {5, 1}, {6, 0}, {6, 1}, {6, 2}} {
		if timer.Follow(c.count); timer.Elapsed() != time.Duration(c.ticks)*stall.Tick {
			t.Errorf("tick %d: %v without progress, want %d ticks", n, timer.Elapsed(), c.ticks)
		}
	}
	timer.Reset()
	if timer.Follow(6); timer.Elapsed() != stall.Tick {
		t.Errorf("one tick after a reset: %v", timer.Elapsed())
	}
}

func TestTimerIgnoresAPauseOfItsObserver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var timer stall.Timer
		timer.Observe(true)
		time.Sleep(time.Hour)
		if timer.Observe(false); timer.Elapsed() != stall.Tick {
			t.Errorf("one late tick counts as %v", timer.Elapsed())
		}
	})
}
