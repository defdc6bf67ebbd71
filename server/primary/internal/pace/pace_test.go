package pace

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

const mib = 1 << 20

func always(advice Advice, err error) Ask {
	return func(_ context.Context, _, _ block.DiskID, reserve bool) (Advice, error) {
		if !reserve {
			return Advice{Contenders: advice.Contenders, Limited: advice.Limited}, err
		}
		return advice, err
	}
}

// copyAll runs 100 steps of 1 ms on four workers, and returns the virtual time that they took.
func copyAll(ctx context.Context, s *Stream, busy bool, unused int64) time.Duration {
	began := time.Now()
	var workers sync.WaitGroup
	for range 4 {
		workers.Go(func() {
			for range 25 {
				s.Wait(ctx, Step{Bytes: mib, Busy: busy})
				time.Sleep(time.Millisecond)
				s.Done(unused, 9*time.Millisecond)
			}
		})
	}
	workers.Wait()
	return time.Since(began)
}

func TestPace(t *testing.T) {
	const ms = time.Millisecond
	tenPerSecond := always(Advice{Limited: true, Bytes: mib, Delay: 100 * ms}, nil)
	for _, c := range []struct {
		name        string
		ask         Ask
		busy        bool
		unused      int64
		least, most time.Duration
	}{
		{"idle: steps overlap", always(Advice{}, nil), false, 0, 25 * ms, 25 * ms},
		{"older leader", always(Advice{}, block.ErrUnsupported), false, 0, 25 * ms, 25 * ms},
		{"local clients", always(Advice{}, nil), true, 0, 240 * ms, 250 * ms},
		{"three streams share the time", always(Advice{Contenders: 3}, nil), false, 0, 670 * ms, 700 * ms},
		{"many streams still advance", always(Advice{Contenders: 1000}, nil), false, 0, 4800 * ms, 5000 * ms},
		{"rate limit", tenPerSecond, false, 0, 10000 * ms, 10100 * ms},
		{"equal ranges use none of the limit", tenPerSecond, false, mib, 25 * ms, 500 * ms},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				if took := copyAll(t.Context(), NewStream(block.DiskID{}, c.ask), c.busy, c.unused); took < c.least || took > c.most {
					t.Errorf("took %v, want %v to %v", took, c.least, c.most)
				}
			})
		})
	}
}

func TestLimitOutlastsTheLeaderUntilLifted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls atomic.Int64
		s := NewStream(block.DiskID{}, func(context.Context, block.DiskID, block.DiskID, bool) (Advice, error) {
			if n := calls.Add(1); n == 1 || n > 20 {
				return Advice{Limited: n == 1}, nil
			}
			return Advice{}, block.ErrUnavailable
		})
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if s.Wait(ctx, Step{Bytes: mib}) {
			t.Error("a step was admitted without a reservation")
		}
		if !s.Wait(t.Context(), Step{Bytes: mib}) {
			t.Error("a step was refused after the limit was lifted")
		}
	})
}

func TestACheapStepDoesNotShortenTheRest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rest = 50 * time.Millisecond
		s, step, began := NewStream(block.DiskID{}, always(Advice{}, nil)), Step{Bytes: mib, Busy: true}, time.Now()
		s.Wait(t.Context(), step)
		s.Wait(t.Context(), step)
		s.Done(0, rest)
		s.Done(mib, 0)
		if s.Wait(t.Context(), step); time.Since(began) != rest {
			t.Errorf("rested for %v, want %v", time.Since(began), rest)
		}
	})
}

func TestSteadyStreamNeverRests(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct {
		advice Advice
		busy   bool
		want   time.Duration
	}{
		"idle":          {want: 25 * ms},
		"local clients": {busy: true, want: 100 * ms / width},
		"many streams":  {advice: Advice{Contenders: 8}, want: 100 * ms / width},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := NewSteadyStream(block.DiskID{}, always(c.advice, nil))
				if took := copyAll(t.Context(), s, c.busy, 0); took != c.want {
					t.Errorf("took %v, want %v", took, c.want)
				}
				if want := name != "idle"; s.Contended() != want {
					t.Errorf("contended: %t, want %t", s.Contended(), want)
				}
			})
		})
	}
}

func TestSteadyStreamOutlastsStepsThatHang(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, began := NewSteadyStream(block.DiskID{}, always(Advice{}, nil)), time.Now()
		for range width + 1 {
			s.Wait(t.Context(), Step{Bytes: mib, Busy: true})
		}
		if time.Since(began) != maxRest {
			t.Errorf("waited for %v, want %v", time.Since(began), maxRest)
		}
	})
}
