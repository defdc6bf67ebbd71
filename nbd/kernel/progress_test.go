package kernel_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
)

// resumes bounds the stall of a patient device whose server stops responding.
const resumes = 3*time.Second + 100*time.Millisecond

// A request waits for an hour at a live server, with a closed receive window.
func TestSlowServerIsKept(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		r.one.Park(v, true)
		r.one.Fill(true)
		request := r.f.Start(d.Index)
		time.Sleep(time.Hour)
		if n := r.md.Asks(); n > int(time.Hour/(4*time.Second)) || health(m, v) != "connected" {
			t.Errorf("%d metadata queries; %s", n, health(m, v))
		}
		r.one.Park(v, false)
		testkit.Check(t, <-request)
		if n := r.one.Sessions(); n != 1 {
			t.Errorf("%d connections", n)
		}
	})
}

// congested is a machine that gets no greeting through.
type congested struct {
	*kerneltest.Fake
	since time.Time // if set, a backlog has been moving since then
}

func (congested) Reach(ctx context.Context, _ string) error {
	<-ctx.Done()
	return ctx.Err()
}

func (c congested) Socket(id kernel.SocketID) (kernel.SocketInfo, error) {
	s, err := c.Fake.Socket(id)
	if !c.since.IsZero() {
		s.Unsent, s.AwaitsAck = 1<<20, true
		s.Sent = uint64(s.Unsent) + uint64(time.Since(c.since).Milliseconds())
	}
	return s, err
}

func TestProgressNeedsNoGreeting(t *testing.T) {
	for _, sign := range []string{"its own backlog", "another device's replies"} {
		t.Run(sign, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				c := congested{Fake: r.f}
				if sign == "its own backlog" {
					c.since = time.Now()
				}
				m, stop := r.run(func(cfg *kernel.Config) { cfg.Kernel, cfg.Dialer = c, c })
				defer stop()
				v, w := r.volume(), r.volume()
				d, other := r.attach(m, v), r.attach(m, w)
				if c.since.IsZero() {
					_, release := r.f.StartParked(other.Index) // so that every sample finds it busy
					defer release()
					defer r.load(other.Index).end(t, slack)
				}
				_, release := r.f.StartParked(d.Index)
				defer release()
				time.Sleep(time.Minute)
				if n := r.one.Sessions(); n != 2 {
					t.Errorf("%d connections", n)
				}
			})
		})
	}
}

func TestDeadServerIsLeft(t *testing.T) {
	for name, c := range map[string]struct {
		strike func(*rig, *kerneltest.Volume)
		stall  time.Duration
	}{
		"killed":      {func(r *rig, _ *kerneltest.Volume) { r.one.Kill() }, resumes},
		"frozen":      {func(r *rig, _ *kerneltest.Volume) { r.one.Stop() }, resumes},
		"partitioned": {func(r *rig, _ *kerneltest.Volume) { r.one.Drop() }, resumes},
		"black hole":  {func(r *rig, _ *kerneltest.Volume) { r.one.DropEstablished() }, 10*time.Second + resumes},
		"replaced unawares": {func(r *rig, v *kerneltest.Volume) {
			r.md.Away(false, false)
			r.one.DropEstablished()
			r.attachment(v, another, oneHost)
		}, resumes},
	} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				v := r.volume(r.one, r.two)
				r.attachment(v, oneHost, another)
				l := r.load(r.attach(m, v).Index)
				time.Sleep(time.Second)
				r.md.Away(true, false)
				c.strike(r, v)
				time.Sleep(time.Minute)
				l.end(t, c.stall)
			})
		})
	}
}

// A session that another server relays, or has taken over, is not outdated for that reason.
func TestSlowRelayIsKept(t *testing.T) {
	for _, primary := range []string{oneHost, another} {
		t.Run(primary, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				v := r.volume(r.one, r.two)
				r.attachment(v, oneHost, another)
				r.one.Kill()
				r.f.Before("connect", func() { r.attachment(v, primary, another) })
				_, release := r.f.StartParked(r.attach(m, v).Index)
				defer release()
				time.Sleep(10 * time.Minute)
				if n := r.two.Sessions(); n != 1 {
					t.Errorf("%d connections", n)
				}
			})
		})
	}
}

// After a restart, the manager knows only from the record which primary such a session belongs to.
func TestIndirectSessionAfterARestart(t *testing.T) {
	const third = "192.0.2.3:10809"
	for name, c := range map[string]struct {
		before, after string // the primary
		kept          bool
	}{
		"it still relays":            {third, third, true},
		"it is still the primary":    {another, another, true},
		"it was replaced":            {another, oneHost, false},
		"its primary was replaced":   {third, oneHost, false},
		"it has taken over, unknown": {oneHost, another, true},
	} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				v := r.volume(r.one, r.two)
				r.attachment(v, oneHost, another)
				r.one.Kill()
				r.f.Before("connect", func() { r.attachment(v, c.before, another) })
				_, release := r.f.StartParked(r.attach(m, v).Index)
				defer release()
				time.Sleep(10 * time.Minute)
				stop()
				r.one.Serve()
				r.attachment(v, c.after, another)
				_, stop = r.run()
				defer stop()
				time.Sleep(2 * time.Minute)
				if kept := r.one.Sessions()+r.two.Sessions() == 1; kept != c.kept {
					t.Errorf("the first server has had %d sessions, and the second %d", r.one.Sessions(), r.two.Sessions())
				}
			})
		})
	}
}

// The server drains or seals for minutes, and then takes as long for the first read.
func TestSlowSessionIsAwaited(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		r.one.Slow(2 * time.Minute)
		r.one.Park(v, true)
		time.AfterFunc(4*time.Minute, func() { r.one.Park(v, false) })
		l := r.load(r.attach(m, v).Index)
		r.one.CloseOne(v)
		time.Sleep(3 * time.Minute)
		l.end(t, 2*time.Minute+resumes)
		if n := r.one.Sessions(); n != 2 {
			t.Errorf("%d connections", n)
		}
	})
}

func TestSlowSessionAtAReplacedPrimaryIsLeft(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume(r.one, r.two)
		l := r.load(r.attach(m, v).Index)
		r.one.Slow(time.Hour)
		r.one.CloseOne(v)
		time.Sleep(5 * time.Second)
		r.attachment(v, another, oneHost)
		time.Sleep(time.Minute)
		l.end(t, 5*time.Second+resumes)
	})
}

// The driver would let a request that it has sent wait for ever.
func TestOutageLimitEndsSentRequests(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run(func(c *kernel.Config) { c.DeadTimeout = time.Minute })
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		r.one.Stop()
		began := time.Now()
		if err := <-r.f.Start(d.Index); !errors.Is(err, block.ErrIO) || time.Since(began) < time.Minute || time.Since(began) > 70*time.Second {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
		r.one.Serve()
		time.Sleep(5 * time.Second)
		r.isPatient(d.Index, time.Minute)
	})
}

// isPatient checks that a device waits for a slow server, and resends soon after a reconnect.
func (r *rig) isPatient(index int, deadTimeout time.Duration) {
	r.t.Helper()
	sessions := r.one.Sessions() + r.two.Sessions()
	request, release := r.f.StartParked(index)
	time.Sleep(time.Minute)
	release()
	testkit.Check(r.t, <-request)
	if n := r.one.Sessions() + r.two.Sessions() - sessions; n != 0 || r.f.LacksTimer(index) || r.f.DeadTimeout(index) != deadTimeout {
		r.t.Errorf("%d reconnects; lacks its timer: %v; outage limit %v", n, r.f.LacksTimer(index), r.f.DeadTimeout(index))
	}
}

// An older release, or an interrupted operation, has left a request timeout or the default timer.
func TestAdoptedDeviceBecomesPatient(t *testing.T) {
	for _, timeout := range []time.Duration{timer, kernel.NoTimeout} {
		t.Run(timeout.String(), func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				v := r.volume()
				d := r.attach(m, v)
				stop()
				testkit.Check(t, r.f.Reconfigure(d.Index, v.Backend(), kernel.Change{Timeout: timeout}))
				_, stop = r.run()
				defer stop()
				time.Sleep(time.Second)
				r.isPatient(d.Index, 24*time.Hour)
			})
		})
	}
}

// The socket is unknown, and its server is frozen, so that nobody else closes it.
func TestStateLostAtAFrozenServer(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		v := r.volume(r.one, r.two)
		d := r.attach(m, v)
		stop()
		r.one.Stop()
		l := r.load(d.Index)
		r.dir = stateDir(t)
		r.attachment(v, another)
		_, stop = r.run()
		defer stop()
		time.Sleep(time.Minute)
		l.end(t, resumes)
		r.isPatient(d.Index, 24*time.Hour)
	})
}

// Release 0.5.0 takes its wait for the first reply after a reconnect from this field.
func TestRecordKeepsATimeoutForRollbacks(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		r.attach(m, r.volume())
		p, err := os.ReadFile(filepath.Join(r.dir, r.records()[0]))
		if err != nil || !strings.Contains(string(p), `"timeout": 3000000000`) {
			t.Errorf("%s, %v", p, err)
		}
	})
}

// A resize must not wait for a parked request while it holds the machine's netlink lock.
func TestResizeAwaitsAParkedRequest(t *testing.T) {
	for name, others := range map[string]bool{"alone": false, "among quick ones": true} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				v := r.volume()
				d := r.attach(m, v)
				r.f.Change(func() { v.Size = 2 * gib })
				r.attachment(v, oneHost)
				request, release := r.f.StartParked(d.Index)
				if others {
					defer r.load(d.Index).end(t, time.Minute)
				}
				time.Sleep(time.Second / 3)
				r.f.Before("resize", func() { t.Error("the queue is frozen") })
				if _, err := m.Resize(t.Context(), v.Volume, 2*gib); !errors.Is(err, block.ErrUnavailable) || !others && r.one.Sessions() != 1 {
					t.Errorf("Resize: %v, with %d connections", err, r.one.Sessions())
				}
				time.Sleep(20 * time.Second)
				release()
				testkit.Check(t, <-request)
				r.f.Before("resize", nil)
				_, err := m.Resize(t.Context(), v.Volume, 2*gib)
				testkit.Check(t, err)
				r.isPatient(d.Index, 24*time.Hour)
			})
		})
	}
}

// Requests that are sent while a resize is being prepared have its timeout as their timer.
func TestServerDiesBeforeAResize(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		r.f.Change(func() { v.Size = 2 * gib })
		r.attachment(v, oneHost)
		var l *load
		r.f.Before("reconfigure", func() {
			_, release := r.f.StartParked(d.Index)
			time.AfterFunc(100*time.Millisecond, func() { r.one.Park(v, true) })
			time.AfterFunc(200*time.Millisecond, func() {
				r.one.CloseOne(v)
				r.one.Park(v, false)
				release()
			})
			l = r.load(d.Index)
		})
		if _, err := m.Resize(t.Context(), v.Volume, 2*gib); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("Resize: %v", err)
		}
		time.Sleep(time.Minute)
		l.end(t, resumes)
		r.isPatient(d.Index, 24*time.Hour)
	})
}

// The record has the new session's number before it has that session's server.
func TestSlowSuccessorIsKept(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume(r.one, r.two)
		_, release := r.f.StartParked(r.attach(m, v).Index)
		defer release()
		r.two.Slow(3 * time.Second)
		r.attachment(v, another)
		r.one.Kill()
		time.Sleep(time.Minute)
		if n := r.two.Sessions(); n != 1 {
			t.Errorf("%d connections", n)
		}
	})
}

// flushing is a machine whose requests are all flushes, which sysfs does not count.
type flushing struct {
	*kerneltest.Fake
	sent *atomic.Uint64 // bytes
}

func (flushing) InFlight(int) int { return 0 }

func (f flushing) Socket(id kernel.SocketID) (kernel.SocketInfo, error) {
	s, err := f.Fake.Socket(id)
	s.Sent += f.sent.Load()
	return s, err
}

func TestServerFreezesUnderALoneFlush(t *testing.T) {
	for name, idle := range map[string]time.Duration{"directly after a reply": 0, "on an idle device": 20 * time.Second} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				f := flushing{r.f, new(atomic.Uint64)}
				m, stop := r.run(func(cfg *kernel.Config) { cfg.Kernel = f })
				defer stop()
				v := r.volume(r.one, r.two)
				r.attachment(v, oneHost, another)
				d := r.attach(m, v)
				r.md.Away(true, false)
				testkit.Check(t, r.f.Do(d.Index))
				time.Sleep(idle)
				r.one.Stop()
				f.sent.Add(28)
				select {
				case err := <-r.f.Start(d.Index):
					testkit.Check(t, err)
				case <-time.After(resumes):
					t.Error("the flush still waits")
				}
			})
		})
	}
}

func TestStalledDevices(t *testing.T) {
	const limit = 15 * time.Second
	for name, c := range map[string]struct {
		strike  func(r *rig, v *kerneltest.Volume, index int)
		stalled bool
	}{
		"idle":                    {func(*rig, *kerneltest.Volume, int) {}, false},
		"reconnected":             {func(r *rig, _ *kerneltest.Volume, _ int) { r.one.Kill() }, false},
		"idle without any server": {func(r *rig, _ *kerneltest.Volume, _ int) { r.one.Kill(); r.two.Kill() }, true},
		"a live server does not answer": {func(r *rig, v *kerneltest.Volume, index int) {
			r.one.Park(v, true)
			r.f.Start(index)
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				v := r.volume(r.one, r.two)
				r.attachment(v, oneHost, another)
				d := r.attach(m, v)
				time.Sleep(time.Minute)
				c.strike(r, v, d.Index)
				if time.Sleep(limit - time.Second); m.Stalled(limit) != nil {
					t.Error("the device counts as stalled too early")
				}
				if time.Sleep(2 * time.Second); slices.Contains(m.Stalled(limit), v.Volume) != c.stalled {
					t.Errorf("the stalled volumes are %v", m.Stalled(limit))
				}
			})
		})
	}
}
