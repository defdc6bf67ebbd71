package nbd

import (
	"testing"
	"time"
)

func TestCrowdLastsAfterItsLatestRequest(t *testing.T) {
	var c crowd
	for range crowdSize - 1 {
		c.enter(0)
	}
	if c.present(0) {
		t.Error("too few connections make a crowd")
	}
	for _, now := range []time.Duration{0, crowdStep, crowdTime / 2, time.Hour} {
		c.enter(now)
		if c.leave(); !c.present(now+crowdTime-1) || c.present(now+crowdTime) {
			t.Errorf("the crowd of %v lasts until %v", now, time.Duration(c.until.Load()))
		}
	}
}
