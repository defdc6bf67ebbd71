package client

import (
	"testing"
	"time"
)

func TestReplyTimeoutDoublesAfterEveryServerWasTried(t *testing.T) {
	const s = time.Second
	for expiries, want := range map[int]time.Duration{0: 30 * s, 2: 30 * s, 3: 60 * s, 4: 120 * s, 100: 600 * s} {
		timeout := replyTimeout{configured: 30 * s, servers: 3, expiries: expiries, resent: 2}
		if timeout.answered() || timeout.current() != want {
			t.Errorf("%v after %d expiries and one of two answers, want %v", timeout.current(), expiries, want)
		}
		if !timeout.answered() || timeout.current() != 30*s {
			t.Errorf("%v after %d expiries and both answers", timeout.current(), expiries)
		}
	}
}
