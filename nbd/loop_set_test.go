package nbd

import (
	"fmt"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"
)

func TestNumberOfLoopsFollowsTheLoad(t *testing.T) {
	// A phase has a constant load, or no rounds if that is 0. want loops are in use at its end.
	type phase struct {
		load    float64
		lasts   time.Duration
		want    int32
		changes int
	}
	const second = time.Second
	for name, k := range map[string]struct {
		cores  int
		phases []phase
	}{
		"one loop suffices":     {64, []phase{{0.74, 10 * second, 1, 0}}},
		"one more at a time":    {64, []phase{{9, loadTime / 2, 1, 0}, {9, loadTime / 2, 2, 1}, {9, loadTime, 3, 1}}},
		"one per four cores":    {64, []phase{{16, 10 * second, 16, 15}}},
		"a small machine":       {2, []phase{{1, 10 * second, 1, 0}}},
		"no flapping":           {64, []phase{{0.76, 10 * second, 2, 1}, {0.51, 10 * second, 2, 0}, {1.49, 10 * second, 2, 0}}},
		"one fewer each second": {64, []phase{{2.9, second, 4, 3}, {0.1, 2 * second, 2, 2}, {0.49, 10 * second, 1, 1}}},
		"as many as needed":     {64, []phase{{16, 2 * second, 16, 15}, {1.2, time.Minute, 3, 13}}},
		"gaps between bursts": {64, []phase{
			{1, second, 2, 1}, {0.1, second - loadTime, 2, 0}, {1, loadTime, 2, 0}, {0.1, second - loadTime, 2, 0},
		}},
		"an idle time": {64, []phase{{16, 2 * second, 16, 15}, {0, 5 * second, 11, 1}, {0, time.Hour, 1, 1}}},
	} {
		s, now := newLoopSet(k.cores), time.Duration(0)
		for i, p := range k.phases {
			step, changes := loadTime/10, 0
			if p.load == 0 {
				step = p.lasts
			}
			for range p.lasts / step {
				before := s.used.Load()
				now += step
				if s.worked(now-time.Duration(p.load*float64(step)), now); s.used.Load() != before {
					changes++
				}
			}
			if got := s.used.Load(); got != p.want || changes != p.changes {
				t.Errorf("%s, phase %d: %d loops after %d changes, want %d after %d", name, i, got, changes, p.want, p.changes)
			}
		}
	}
}

func TestNewLoopTakesOnlyItsShare(t *testing.T) {
	const volumes = 4096
	s := newLoopSet(64)
	for n := int32(2); int(n) <= len(s.all); n++ {
		moved := int32(0)
		for i := range volumes {
			hash := xxhash.Sum64String(fmt.Sprint("volume", i))
			switch from, to := s.pick(hash, n-1), s.pick(hash, n); to {
			case &s.all[n-1]:
				moved++
			case from:
			default:
				t.Fatalf("with %d loops, a volume moves from loop %d to %d", n, from.number, to.number)
			}
		}
		if share := volumes / n; moved < share*3/4 || moved > share*5/4 {
			t.Errorf("loop %d takes %d volumes, want about %d", n-1, moved, share)
		}
	}
}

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
