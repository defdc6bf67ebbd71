package pace

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

const mib = 1 << 20

func always(advice Advice, err error) Ask {
	return func(_ context.Context, _ core.Work, _, _ block.DiskID, reserve bool) (Advice, error) {
		if !reserve {
			free := advice
			free.Bytes, free.Delay = 0, 0
			return free, err
		}
		return advice, err
	}
}

func newStream(work core.Work, ask Ask) *Stream { return NewStreams(block.DiskID{}, ask)[work] }

// copyAll runs 100 steps of 1 ms on four workers, and returns the virtual time that they took.
func copyAll(ctx context.Context, s *Stream, busy bool, unused int64) time.Duration {
	began := time.Now()
	var workers sync.WaitGroup
	for range 4 {
		workers.Go(func() {
			for range 25 {
				permit := s.Wait(ctx, Step{Bytes: mib, Busy: busy})
				time.Sleep(time.Millisecond)
				s.Done(permit.Ticket, Result{Unused: unused, Took: time.Millisecond, Rest: 9 * time.Millisecond})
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
				if took := copyAll(t.Context(), newStream(core.WorkBalance, c.ask), c.busy, c.unused); took < c.least || took > c.most {
					t.Errorf("took %v, want %v to %v", took, c.least, c.most)
				}
			})
		})
	}
}

func TestLimitOutlastsTheLeaderUntilLifted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls atomic.Int64
		s := newStream(core.WorkBalance, func(context.Context, core.Work, block.DiskID, block.DiskID, bool) (Advice, error) {
			if n := calls.Add(1); n == 1 || n > 20 {
				return Advice{Limited: n == 1}, nil
			}
			return Advice{}, block.ErrUnavailable
		})
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if s.Wait(ctx, Step{Bytes: mib}).Ticket != 0 {
			t.Error("a step was admitted without a reservation")
		}
		if s.Wait(t.Context(), Step{Bytes: mib}).Ticket == 0 {
			t.Error("a step was refused after the limit was lifted")
		}
	})
}

func TestACheapStepDoesNotShortenTheRest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rest = 50 * time.Millisecond
		s, step, began := newStream(core.WorkBalance, always(Advice{}, nil)), Step{Bytes: mib, Busy: true}, time.Now()
		costly, cheap := s.Wait(t.Context(), step), s.Wait(t.Context(), step)
		s.Done(costly.Ticket, Result{Took: 1, Rest: rest})
		s.Done(cheap.Ticket, Result{Took: 1, Unused: mib})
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
		"local clients": {busy: true, want: 100 * ms / contendedFloor},
		"many streams":  {advice: Advice{Contenders: 8}, want: 100 * ms / contendedFloor},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newStream(core.WorkRebuild, always(c.advice, nil))
				if took := copyAll(t.Context(), s, c.busy, 0); took > c.want {
					t.Errorf("took %v, want at most %v", took, c.want)
				}
				if want := name != "idle"; s.Contended() != want {
					t.Errorf("contended: %t, want %t", s.Contended(), want)
				}
			})
		})
	}
}

func TestStreamOutlastsStepsThatHang(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, began := newStream(core.WorkRebuild, always(Advice{}, nil)), time.Now()
		for range contendedFloor + 1 {
			s.Wait(t.Context(), Step{Bytes: mib, Busy: true})
		}
		if want := timeoutFactor * minTimeout; time.Since(began) != want {
			t.Errorf("waited for %v, want %v", time.Since(began), want)
		}
	})
}
