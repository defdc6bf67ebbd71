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

const unlimited = 1 << 50

// path models a disk that serves one step at a time, behind a delay that steps pass together.
type path struct {
	service, delay time.Duration

	mu     sync.Mutex
	freeAt time.Time
	steps  int
	queued time.Duration // the sum of the disk's backlog after each arrival
}

func (p *path) step() (took time.Duration) {
	p.mu.Lock()
	backlog := max(time.Until(p.freeAt), 0) + p.service
	p.freeAt, p.steps, p.queued = time.Now().Add(backlog), p.steps+1, p.queued+backlog
	p.mu.Unlock()
	time.Sleep(backlog + p.delay)
	return backlog + p.delay
}

// queue returns the steps that a client's request finds at the disk just after a step, on average.
func (p *path) queue() float64 { return float64(p.queued) / float64(p.service) / float64(p.steps) }

// drive keeps a stream supplied with steps for some virtual time, and returns its MiB/s.
func (p *path) drive(t *testing.T, s *Stream, length time.Duration) float64 {
	ctx, cancel := context.WithTimeout(t.Context(), length)
	defer cancel()
	var steps atomic.Int64
	var workers sync.WaitGroup
	for range MaxWindow + 1 {
		workers.Go(func() {
			for ctx.Err() == nil {
				if ticket := s.Wait(ctx, Step{Bytes: mib}).Ticket; ticket != 0 {
					took := p.step()
					s.Done(ticket, Result{Took: took, Rest: 15 * took})
					steps.Add(1)
				}
			}
		})
	}
	workers.Wait()
	return float64(steps.Load()) / length.Seconds()
}

func TestWindowsFollowLatency(t *testing.T) {
	const ms = time.Millisecond
	idle, busy := Advice{}, Advice{Contenders: 1, ScrubRate: unlimited}
	for name, c := range map[string]struct {
		work           core.Work
		advice         Advice
		service, delay time.Duration
		speed, queue   float64 // the least and the most
	}{
		"long pipe, idle copy":       {core.WorkRebuild, idle, ms, 120 * ms, 110, 2},
		"long pipe, copy by clients": {core.WorkRebuild, busy, ms, 120 * ms, 110, 2},
		"long pipe, idle scrub":      {core.WorkScrub, idle, ms, 120 * ms, 100, 2},
		"long pipe, due scrub":       {core.WorkScrub, busy, ms, 120 * ms, 100, 4},
		"short pipe, due scrub":      {core.WorkScrub, busy, 8 * ms, 24 * ms, 96, 4},
		"serial, copy by clients":    {core.WorkRebuild, busy, 8 * ms, 0, 120, 1.2 * contendedFloor},
		"serial, due scrub":          {core.WorkScrub, busy, 8 * ms, 0, 96, 1.2},
		"very slow, copy by clients": {core.WorkRebuild, busy, 300 * ms, 0, 3, 1.2 * contendedFloor},
		"very slow, gentle scrub":    {core.WorkScrub, Advice{Contenders: 1}, 300 * ms, 0, 1.9, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := &path{service: c.service, delay: c.delay}
				speed := p.drive(t, newStream(c.work, always(c.advice, nil)), time.Minute)
				t.Logf("%.1f MiB/s with a queue of %.2f", speed, p.queue())
				if speed < c.speed || p.queue() > c.queue {
					t.Errorf("want at least %v MiB/s, and a queue of at most %v", c.speed, c.queue)
				}
			})
		})
	}
}

func TestScrubRunsOnlyAsFastAsItsDeadlineNeeds(t *testing.T) {
	const gentle = 12.5 // a step of 5 ms, and a rest of 75 ms
	for rate, want := range map[int64]float64{0: gentle, 1: gentle, 5 * mib: gentle, 40 * mib: 40, 400 * mib: 400} {
		synctest.Test(t, func(t *testing.T) {
			p := &path{service: time.Millisecond, delay: 4 * time.Millisecond}
			s := newStream(core.WorkScrub, always(Advice{Contenders: 1, ScrubRate: rate}, nil))
			if got := p.drive(t, s, 10*time.Second); got < 0.95*want || got > 1.05*want {
				t.Errorf("at a rate of %d: %.1f MiB/s, want %v", rate, got, want)
			}
		})
	}
}

func TestSnapshotsYieldToLiveVolumes(t *testing.T) {
	const length = 10 * time.Second
	synctest.Test(t, func(t *testing.T) {
		p := &path{service: 10 * time.Millisecond}
		expect := func(what string, s *Stream, least, most float64) {
			if got := p.drive(t, s, length); got < least || got > most {
				t.Errorf("%s: %.1f MiB/s, want %v to %v", what, got, least, most)
			}
		}
		streams := NewStreams(block.DiskID{}, always(Advice{}, nil))
		var live sync.WaitGroup
		live.Go(func() { expect("live volume", streams[core.WorkRebuild], 98, 101) })
		synctest.Wait()
		expect("snapshot beside it", streams[core.WorkSnapshotRebuild], 0.5, 1)
		live.Wait()
		expect("snapshot afterwards", streams[core.WorkSnapshotRebuild], 95, 101)

		streams = NewStreams(block.DiskID{}, always(Advice{Rebuilding: true}, nil))
		expect("snapshot beside another server's rebuild", streams[core.WorkSnapshotRebuild], 0.5, 1)
		expect("drain beside it", streams[core.WorkMove], 98, 101)
	})
}

func TestALateScrubLeavesRoomForClientsAndRebuilds(t *testing.T) {
	for advice, want := range map[Advice]float64{{}: 100, {Contenders: 1}: 80, {Rebuilding: true}: 6.25} {
		synctest.Test(t, func(t *testing.T) {
			p := &path{service: 10 * time.Millisecond}
			advice.ScrubRate = unlimited
			if got := p.drive(t, newStream(core.WorkScrub, always(advice, nil)), 10*time.Second); got < 0.95*want || got > 1.05*want {
				t.Errorf("%+v: %.1f MiB/s, want %v", advice, got, want)
			}
		})
	}
}
