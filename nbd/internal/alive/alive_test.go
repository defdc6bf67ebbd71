package alive_test

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd/internal/alive"
)

const address = "server"

// greeter answers every nth question, or none if n is 0.
func greeter(n int64, asked *atomic.Int64) func(context.Context, string) error {
	return func(ctx context.Context, _ string) error {
		if k := asked.Add(1); n > 0 && k%n == 0 {
			return nil
		}
		<-ctx.Done()
		return ctx.Err()
	}
}

func TestDead(t *testing.T) {
	for name, c := range map[string]struct {
		answers int64
		others  bool // another connection makes progress
		dead    bool
	}{
		"greets":                   {answers: 1},
		"loses three SYNs of four": {answers: 4},
		"serves another client":    {others: true},
		"frozen":                   {dead: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var asked atomic.Int64
				s := alive.New(t.Context(), greeter(c.answers, &asked))
				defer s.Wait(context.Background())
				quiet, dead := time.Now(), false
				for !dead && time.Since(quiet) < time.Minute {
					time.Sleep(stall.Tick)
					if c.others {
						s.Heard(address)
					}
					for range 100 { // devices share their questions
						dead = s.Dead(address, quiet) || dead
					}
				}
				took := time.Since(quiet)
				if dead != c.dead || dead && took > 2*time.Second || asked.Load() > int64(took/stall.Tick) {
					t.Errorf("dead: %v, after %v and %d questions", dead, took, asked.Load())
				}
			})
		})
	}
}

func TestDeadWhileABacklogDrains(t *testing.T) {
	const never = time.Hour
	for name, c := range map[string]struct {
		accepts, greets time.Duration // each after the step before
		dead            bool
	}{
		"frozen":                   {50 * time.Millisecond, never, true},
		"the path loses every SYN": {never, never, false},
		"a round trip takes 1.4 s": {1400 * time.Millisecond, 1400 * time.Millisecond, false},
		"every greeting takes 1 s": {time.Millisecond, time.Second, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := alive.New(t.Context(), func(ctx context.Context, _ string) error {
					if wait.Sleep(ctx, c.accepts) {
						alive.Connected(ctx)
						wait.Sleep(ctx, c.greets)
					}
					return ctx.Err()
				})
				defer s.Wait(context.Background())
				quiet, dead := time.Now(), false
				for !dead && time.Since(quiet) < time.Minute {
					time.Sleep(stall.Tick)
					s.Drained(address)
					dead = s.Dead(address, quiet)
				}
				if took := time.Since(quiet); dead != c.dead || dead && took > 2*time.Second {
					t.Errorf("dead: %v, after %v", dead, took)
				}
			})
		})
	}
}

// A listener that never accepts is what the kernel makes of a frozen process.
func TestAListenerThatNeverAcceptsIsDead(t *testing.T) {
	ln := testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
	ctx, cancel := context.WithCancel(t.Context())
	s, frozen, quiet := alive.New(ctx, alive.Greet), ln.Addr().String(), time.Now()
	defer func() { cancel(); s.Wait(context.Background()); _ = ln.Close() }()
	testkit.Eventually(t, time.Minute, "the verdict", func() bool {
		s.Drained(frozen)
		return s.Dead(frozen, quiet)
	})
}

func TestAStallOfTheClientIsNoDeath(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := alive.New(t.Context(), greeter(0, new(atomic.Int64)))
		defer s.Wait(context.Background())
		quiet := time.Now()
		time.Sleep(time.Hour)
		if s.Dead(address, quiet) {
			t.Error("dead without a question")
		}
	})
}

func TestOpen(t *testing.T) {
	for name, c := range map[string]struct {
		answers  int64
		replaced bool
		want     error
	}{"slow": {answers: 1}, "frozen": {want: alive.ErrSilent}, "replaced": {1, true, alive.ErrReplaced}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := alive.New(t.Context(), greeter(c.answers, new(atomic.Int64)))
				defer s.Wait(context.Background())
				err := s.Open(t.Context(), address, func(context.Context) bool { return c.replaced }, func(ctx context.Context) error {
					select {
					case <-time.After(5 * time.Minute):
					case <-ctx.Done():
					}
					return ctx.Err()
				})
				if !errors.Is(err, c.want) {
					t.Errorf("%v, want %v", err, c.want)
				}
			})
		})
	}
}
