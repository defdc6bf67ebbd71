package kernel_test

import (
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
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

func TestOnlyManyLateRequestsLengthenTheTimer(t *testing.T) {
	for name, c := range map[string]struct {
		requests       int
		latency, timer time.Duration
	}{
		"many late ones":  {64, 4 * time.Second, 13 * time.Second},
		"few late ones":   {8, 4 * time.Second, time.Second},
		"many quick ones": {64, 500 * time.Millisecond, time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				d := r.attach(m, r.volume())
				end := r.pace(d.Index, c.requests, c.latency)
				time.Sleep(20 * time.Second)
				if r.f.LacksTimer(d.Index, c.timer) {
					t.Errorf("the timer is not %v", c.timer)
				}
				end()
				time.Sleep(3 * time.Minute)
				r.isPatient(d.Index, 24*time.Hour)
			})
		})
	}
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
				var requests []func() error
				for range 64 {
					request, release := r.f.StartParked(d.Index)
					requests = append(requests, func() error { release(); return <-request })
				}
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
				for _, request := range requests {
					testkit.Check(t, request())
				}
				r.isPatient(d.Index, 24*time.Hour)
			})
		})
	}
}
