package replica

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/server/image"
)

func TestMeasurementFollowsLargeChanges(t *testing.T) {
	for _, c := range []struct {
		seconds, available int64
		passes             int
	}{{49, 520, 0}, {50, 500, 10}, {1, 521, hurriedPasses}, {1, 479, hurriedPasses}} {
		pace, passes := pacing{restsUntil: time.Unix(50, 0), available: 500}, 0
		for passes < 10 && pace.begin(time.Unix(c.seconds, 0), image.Usage{Capacity: 1000, Available: c.available}) {
			passes++
		}
		if passes != c.passes {
			t.Errorf("%d passes, want %+v", passes, c)
		}
	}
}
