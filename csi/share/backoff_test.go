package share

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestBackOff(t *testing.T) {
	var b backOff
	now := time.Unix(1, 0)
	for i, step := range []struct {
		after   time.Duration
		cause   error
		seconds int
	}{
		{0, errStopped, 0},
		{time.Minute, errStopped, 10},
		{0, errStopped, 20},
		{0, errUnfit, 10},
		{0, errStopped, 40},
		{time.Hour, block.ErrCorrupt, 80},
		{0, block.ErrCorrupt, 160},
		{0, errStopped, 160},
		{time.Hour, errStopped, 0},
	} {
		now = now.Add(step.after)
		b.fail(step.cause, now)
		if now = now.Add(time.Duration(step.seconds) * time.Second); b.over(now.Add(-1)) || !b.over(now) {
			t.Fatalf("pause %d is off by %v", i, b.until.Sub(now))
		}
	}
}
