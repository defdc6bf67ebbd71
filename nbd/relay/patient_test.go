package relay_test

import (
	"context"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
)

// inTerm is a Device of a numbered session.
type inTerm struct {
	block.Device
	term block.Term
}

func (d inTerm) Info() block.Info {
	info := d.Device.Info()
	info.Resends, info.Term = true, d.term
	return info
}

func (r trio) connectPatiently(t *testing.T) *client.Client {
	c, err := client.Dial(t.Context(), client.Target{Network: "tcp", Address: r.own.address, Export: name + "/1/7", Patient: true}, client.Config{})
	testkit.Check(t, err)
	t.Cleanup(c.Abort)
	return c
}

func term(generation, follows block.Generation) *block.Term {
	return &block.Term{Generation: generation, Follows: follows}
}

// A patient session continues at the next primary only if no other can have served a newer one.
func TestPatientSessionFollowsAHandover(t *testing.T) {
	for name, c := range map[string]struct {
		last, next *block.Term
		continues  bool
	}{
		"the next generation":  {term(5, 4), term(6, 5), true},
		"the chosen successor": {term(5, 4), term(7, 5), true},
		"a primary in between": {term(5, 4), term(7, 6), false},
	} {
		for _, from := range []string{"here", "elsewhere"} {
			t.Run(name+" from "+from, func(t *testing.T) {
				r := newTrio(t)
				old := map[string]*primary{"here": r.own, "elsewhere": r.old}[from]
				old.term.Store(c.last)
				r.next.term.Store(c.next)
				r.grant(old)
				outcome := old.park(t, r.connectPatiently(t))
				r.grant(r.next)
				old.volume.Move()
				if !c.continues {
					wantError(t, outcome(), block.ErrUnavailable)
					r.next.holds(t, 0)
					return
				}
				testkit.Check(t, outcome())
				r.next.holds(t, parkedWrites)
			})
		}
	}
}

// Between two connections to a primary, that primary may serve a newer session, and then end.
func TestPatientSessionIsRenewedOnlyAtItsPrimary(t *testing.T) {
	for name, c := range map[string]struct {
		next *block.Term
		want error
	}{"the same": {term(5, 4), nil}, "its successor": {term(6, 5), block.ErrUnavailable}} {
		t.Run(name, func(t *testing.T) {
			r := newTrio(t)
			r.own.term.Store(term(4, 3))
			r.grant(r.own)
			client := r.connectPatiently(t)
			r.own.term.Store(term(5, 4))
			r.own.volume.Move() // an earlier handover must not count
			testkit.Check(t, client.Flush())
			r.own.term.Store(c.next)
			r.own.mu.Lock()
			stream := r.own.stream
			r.own.mu.Unlock()
			testkit.Eventually(t, 30*time.Second, "the export is reopened", func() bool {
				stream.Reopen()
				return len(r.own.seen()) > 2
			})
			wantError(t, client.Flush(), c.want)
		})
	}
}

// The relay waits for a slow primary, and closes the client of a frozen one without resending.
func TestPatientSessionIsWatched(t *testing.T) {
	r := newTrio(t)
	r.old.term.Store(term(5, 4))
	r.next.term.Store(term(6, 5))
	c := r.connectPatiently(t)
	outcome := r.old.park(t, c)
	asked := r.own.asked.Load()
	testkit.Eventually(t, 30*time.Second, "the relay has checked who the primary is", func() bool { return r.own.asked.Load() > asked })
	r.old.parks.Store(false)
	r.old.volume.Release()
	testkit.Check(t, outcome())
	r.old.path.frozen.Store(true)
	wantError(t, c.Flush(), block.ErrUnavailable)
	if len(r.old.seen()) != 1 || len(r.next.seen()) != 0 {
		t.Error("the relay reopened the session")
	}
}

// A primary whose replies do not get through is alive while it greets.
func TestSilentConnectionOfALivePrimaryIsKept(t *testing.T) {
	r := newTrio(t)
	c := r.connect(t)
	r.old.path.congested.Lock()
	done := make(chan *client.Call, 1)
	c.Start(&client.Call{Op: block.OpFlush, Done: done})
	testkit.Eventually(t, 30*time.Second, "more questions than a dead primary gets", func() bool { return r.old.path.accepted.Load() > 6 })
	r.old.path.congested.Unlock()
	testkit.Check(t, (<-done).Err)
	if n := len(r.old.seen()); n != 1 {
		t.Errorf("%d attempts", n)
	}
}

// A primary that drains or seals behind a slow disk gets its time.
func TestFailoverWaitsForASlowOpen(t *testing.T) {
	r := newTrio(t, func(c *nbd.Config) { c.OpenTimeout = time.Minute })
	r.next.exports.Opening = func(context.Context, string, block.Stream) error {
		for asked := r.own.asked.Load(); r.own.asked.Load() < asked+4 && t.Context().Err() == nil; {
			time.Sleep(10 * time.Millisecond) // the relay looks the primary up once a second
		}
		return nil
	}
	outcome := r.old.park(t, r.connect(t))
	r.grant(r.next)
	r.old.path.reset()
	testkit.Check(t, outcome())
	if n := len(r.next.seen()); n != 1 {
		t.Errorf("%d attempts", n)
	}
}
