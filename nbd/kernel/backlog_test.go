package kernel_test

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
)

// pace keeps requests in flight that each take so long, until stop is called.
func (r *rig) pace(index, requests int, latency time.Duration) (stop func()) {
	var workers sync.WaitGroup
	stopped := make(chan struct{})
	for i := range requests {
		workers.Go(func() {
			for time.Sleep(latency * time.Duration(i) / time.Duration(requests)); ; {
				request, release := r.f.StartParked(index)
				time.Sleep(latency)
				release()
				if err := <-request; err != nil {
					r.t.Error(err)
				}
				select {
				case <-stopped:
					return
				default:
				}
			}
		})
	}
	return func() {
		close(stopped)
		workers.Wait()
	}
}

// hold starts requests that the server holds. finish releases them, and expects them to succeed.
func (r *rig) hold(index, n int) (finish func()) {
	var requests []func() error
	for range n {
		request, release := r.f.StartParked(index)
		requests = append(requests, func() error { release(); return <-request })
	}
	return func() {
		for _, request := range requests {
			testkit.Check(r.t, request())
		}
	}
}

func TestOnlyManyLateRequestsLengthenTheTimer(t *testing.T) {
	for name, c := range map[string]struct {
		requests int
		latency  time.Duration
		long     bool
	}{
		"many late ones":  {64, 4 * time.Second, true},
		"few late ones":   {8, 4 * time.Second, false},
		"many quick ones": {64, 500 * time.Millisecond, false},
	} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				d := r.attach(m, r.volume())
				end := r.pace(d.Index, c.requests, c.latency)
				time.Sleep(20 * time.Second)
				if long := r.f.LacksTimer(d.Index); long != c.long {
					t.Errorf("the timer is long: %v", long)
				}
				end()
				time.Sleep(3 * time.Minute)
				r.isPatient(d.Index, 24*time.Hour)
			})
		})
	}
}

// After an outage, the short timer is set only when the queue has drained. By then the device is slow.
func TestLateShortTimerIsUndone(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		d := r.attach(m, r.volume())
		var held []func()
		for range 120 {
			held = append(held, r.hold(d.Index, 1))
		}
		r.one.Stop()
		time.Sleep(10 * time.Second)
		r.one.Serve()
		time.Sleep(4 * time.Second)
		for _, finish := range held {
			finish()
			time.Sleep(100 * time.Millisecond)
		}
		defer r.pace(d.Index, 64, 4*time.Second)()
		if time.Sleep(2 * time.Minute); !r.f.LacksTimer(d.Index) {
			t.Error("a slow device has the short timer")
		}
	})
}

// A full disk holds the writes, but the device must go on reading and trimming.
func TestHeldRequestsFreezeNoQueue(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		d := r.attach(m, r.volume())
		var releases []func()
		for range 64 {
			_, release := r.f.StartParked(d.Index)
			releases = append(releases, release)
		}
		end := r.pace(d.Index, 1, 200*time.Millisecond)
		time.Sleep(time.Minute)
		for _, release := range releases[1:] {
			release()
		}
		time.Sleep(3 * time.Minute)
		// At five requests a second, a freeze of a few seconds shows.
		if n := testkit.Must(r.f.Node(d.Index)); n.Completed < 63+5*235 || !r.f.LacksTimer(d.Index) {
			t.Errorf("%d requests have ended; the timer is long: %v", n.Completed, r.f.LacksTimer(d.Index))
		}
		releases[0]()
		end()
		time.Sleep(5 * time.Second)
		r.isPatient(d.Index, 24*time.Hour)
	})
}

// The driver would log each of them every second, for as long as the outage lasts.
func TestOutageRecallsSentRequests(t *testing.T) {
	for name, outage := range map[string]func(*rig){
		"no server answers":           func(r *rig) { r.one.Stop() },
		"the server opens no session": func(r *rig) { r.one.Kill(); r.one.Serve(); r.one.Slow(time.Minute) },
	} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				d := r.attach(m, r.volume())
				finish := r.hold(d.Index, 64)
				time.Sleep(time.Second)
				outage(r)
				time.Sleep(20 * time.Second)
				before := r.f.Expiries()
				time.Sleep(20 * time.Second)
				if logged := r.f.Expiries() - before; before == 0 || logged > 0 {
					t.Errorf("the kernel has logged %d lines, and then %d", before, logged)
				}
				r.one.Slow(0)
				r.one.Serve()
				finish()
				r.isPatient(d.Index, 24*time.Hour)
			})
		})
	}
}

func (r *rig) setFull(v *kerneltest.Volume, full bool) {
	a := testkit.Must(r.md.Attachment(r.t.Context(), v.Volume))
	a.Full = full
	r.md.Set(v.Volume, a)
}

// The driver would log each held write every second, until the cluster has room or a quorum again.
func TestBlockedWritesKeepTheLogQuiet(t *testing.T) {
	for name, c := range map[string]struct {
		writes            int
		full, lost, quiet bool
	}{
		"a full disk":             {writes: 16, full: true, quiet: true},
		"no quorum":               {writes: 16, lost: true, quiet: true},
		"few writes, a full disk": {writes: 8, full: true},
		"few writes, no quorum":   {writes: 8, lost: true},
		"a slow server":           {writes: 16},
	} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				v := r.volume()
				d := r.attach(m, v)
				sessions, finish, reads := r.one.Sessions(), r.hold(d.Index, c.writes), r.slowLoad(d.Index, 250*time.Millisecond)
				r.setFull(v, c.full)
				r.md.Away(false, c.lost)
				time.Sleep(45 * time.Second)
				logged, read := r.f.Expiries(), testkit.Must(r.f.Node(d.Index)).Completed
				time.Sleep(time.Minute)
				logged, read = r.f.Expiries()-logged, testkit.Must(r.f.Node(d.Index)).Completed-read
				if resent := r.one.Sessions() > sessions; (logged == 0) != c.quiet || resent != c.quiet || read < 60 {
					t.Errorf("%d log lines and %d reads; the writes were resent: %v", logged, read, resent)
				}
				r.md.Away(false, false)
				r.setFull(v, false)
				finish()
				reads.end(t, 5*time.Second)
				time.Sleep(2 * time.Minute)
				r.isPatient(d.Index, 24*time.Hour)
			})
		})
	}
}

func TestBlockedDevice(t *testing.T) {
	for name, check := range map[string]func(r *rig, m *kernel.Manager, stop func(), index int, finishMost func()){
		"counts as stalled": func(r *rig, m *kernel.Manager, _ func(), _ int, _ func()) {
			if len(m.Stalled(15*time.Second)) != 1 {
				r.t.Error("a shutdown of the host would wait for the device")
			}
		},
		"reads without a manager, and with the next": func(r *rig, _ *kernel.Manager, stop func(), index int, _ func()) {
			stop()
			reads := r.slowLoad(index, 250*time.Millisecond)
			time.Sleep(20 * time.Second)
			_, stop = r.run()
			defer stop()
			time.Sleep(2 * time.Minute)
			reads.end(r.t, 5*time.Second)
		},
		"stops resending a few writes": func(r *rig, _ *kernel.Manager, _ func(), _ int, finishMost func()) {
			r.md.Away(true, false)
			finishMost()
			time.Sleep(30 * time.Second)
			sessions := r.one.Sessions()
			if time.Sleep(30 * time.Second); r.one.Sessions() > sessions {
				r.t.Error("a write that takes long would never end")
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				v := r.volume()
				d := r.attach(m, v)
				finishMost, finish := sync.OnceFunc(r.hold(d.Index, 16)), r.hold(d.Index, 1)
				r.setFull(v, true)
				time.Sleep(30 * time.Second)
				check(r, m, stop, d.Index, finishMost)
				finishMost()
				finish()
			})
		})
	}
}

// The held request has the long timer. It must expire before the resize freezes the queue, or it would fail.
func TestResizeOfASlowDeviceAwaitsAHeldRequest(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		end := r.pace(d.Index, 64, 4*time.Second)
		time.Sleep(20 * time.Second)
		end()
		request, release := r.f.StartParked(d.Index)
		defer r.load(d.Index).end(t, time.Minute)
		r.f.Change(func() { v.Size = 2 * gib })
		r.attachment(v, oneHost)
		r.f.Before("resize", func() { t.Error("the queue is frozen") })
		if _, err := m.Resize(t.Context(), v.Volume, 2*gib); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("Resize: %v", err)
		}
		release()
		testkit.Check(t, <-request)
	})
}
