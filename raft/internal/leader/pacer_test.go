package leader

import (
	"testing"
	"time"
)

func TestServersShareTheRateLimit(t *testing.T) {
	const rate, seconds = 20 << 20, 10
	var c Pacer
	var next [5]time.Duration // when each server asks again
	var copied [5]int64
	for now := time.Duration(0); now < seconds*time.Second; now += time.Millisecond {
		for i := range next {
			if now >= next[i] {
				bytes, delay := c.nextSlice(rate, time.Unix(1, 0).Add(now))
				next[i], copied[i] = now+delay, copied[i]+bytes
			}
		}
	}
	for i, bytes := range copied {
		if share := float64(bytes) / (rate * seconds); share < 0.19 || share > 0.21 {
			t.Errorf("server %d got %.3f of the limit, want a fifth", i, share)
		}
	}
}

func TestStreamsContendOnlyOnBusyNodes(t *testing.T) {
	var c Pacer
	now := time.Unix(1, 0)
	expect := func(when, node, target string, want int) {
		t.Helper()
		if got := c.contenders(copyStream{node, target}, []string{node, target}, now); got != want {
			t.Errorf("%s: %d contenders, want %d", when, got, want)
		}
	}
	expect("no clients", "n1", "n2", 0)
	c.setBusy("n9", []string{"n2"}, now)
	expect("another server's clients", "n1", "n2", 1)
	expect("a second stream", "n3", "n2", 2)
	expect("other nodes", "n3", "n4", 0)
	now = now.Add(2 * streamLife)
	expect("the first stream ended", "n3", "n2", 1)
	c.setBusy("n9", nil, now)
	expect("the clients stopped", "n3", "n2", 0)
	c.setBusy("n9", []string{"n2"}, now)
	now = now.Add(2 * busyLife)
	expect("their server died", "n3", "n2", 0)
}
