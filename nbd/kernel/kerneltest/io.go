package kerneltest

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// Start sends a request to a device. The channel yields nil, or block.ErrIO for EIO. A request
// cannot be cancelled.
func (f *Fake) Start(index int) <-chan error { return f.start(index, func() bool { return false }) }

// StartParked is Start for a write that servers leave unanswered until release is called. They
// answer other requests meanwhile.
func (f *Fake) StartParked(index int) (done <-chan error, release func()) {
	parked := true
	return f.start(index, func() bool { return parked }), func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		parked = false
		f.change()
	}
}

// start sends a request. parked is called with f.mu held.
func (f *Fake) start(index int, parked func() bool) <-chan error {
	done := make(chan error, 1)
	request := f.prepare(index, parked)
	f.running.Go(func() { done <- request() })
	return done
}

// Do is Start for a caller that waits. It starts no goroutine, which is costly under the race
// detector.
func (f *Fake) Do(index int) error { return f.prepare(index, func() bool { return false })() }

// prepare binds a request to the device that has the index now.
func (f *Fake) prepare(index int, parked func() bool) (request func() error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[index]
	if d == nil {
		return func() error { return fmt.Errorf("%w: no nbd%d", block.ErrIO, index) }
	}
	return func() error { return f.request(d, parked) }
}

// Poke implements kernel.Kernel. An unreadable page never arrives, and no read error is reported.
func (f *Fake) Poke(ctx context.Context, index int, _ int64) error {
	f.mu.Lock()
	requests := 1
	if d := f.devices[index]; d != nil {
		requests = max(1, len(d.slots)) // round robin puts one on each socket
	}
	f.mu.Unlock()
	var answers []<-chan error
	for range requests {
		answers = append(answers, f.Start(index))
	}
	for _, answer := range answers {
		select {
		case err := <-answer:
			if err == nil {
				continue
			}
			<-ctx.Done()
		case <-ctx.Done():
		}
		return fmt.Errorf("%w: nbd%d does not answer: %w", block.ErrUnavailable, index, ctx.Err())
	}
	return nil
}

// request simulates one request, including its resends.
func (f *Fake) request(d *device, parked func() bool) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	for d.frozen > 0 && !f.closed {
		f.await(nil)
	}
	defer f.count(&d.all)()
	if parked() {
		defer f.count(&d.writes)()
	}
	for !d.disconnected && !f.closed {
		p := d.live()
		if p == nil {
			if !f.awaitSockets(d) {
				break
			}
			continue
		}
		if answered, err := f.send(d, p, parked); answered {
			return err
		}
	}
	return fmt.Errorf("%w: nbd%d", block.ErrIO, d.Index)
}

// count adds a request to t, until end is called.
func (f *Fake) count(t *kernel.Traffic) (end func()) {
	t.InFlight++
	f.change()
	return func() {
		t.InFlight--
		t.Completed++
		f.change()
	}
}

// live returns the next slot, round robin, that the driver considers alive, or nil.
func (d *device) live() *slot {
	for range d.slots {
		d.served++
		if p := d.slots[d.served%len(d.slots)]; !p.dead {
			return p
		}
	}
	return nil
}

// awaitSockets waits until a device has a live socket. It returns false if the dead-connection
// timeout expires.
func (f *Fake) awaitSockets(d *device) bool {
	t := time.NewTimer(d.DeadTimeout)
	defer t.Stop()
	begin := time.Now()
	for d.live() == nil && !d.disconnected && !f.closed {
		if time.Since(begin) >= d.DeadTimeout {
			return false
		}
		f.await(t.C)
	}
	return true
}

// send sends a request on a socket and waits for the reply. It returns false, to retry, if the
// device was disconnected or the request's timer expired. That closes the socket, but closing the
// socket does not shorten the wait. A lone socket without a request timeout stays open instead, and
// the timer restarts until the socket has been replaced.
func (f *Fake) send(d *device, p *slot, parked func() bool) (answered bool, err error) {
	s := p.socket
	var expired <-chan time.Time // most requests need no timer
	begin, timer := time.Now(), d.timer
	for !d.disconnected && !f.closed {
		answered := s.established && !s.lossy && s.server.state == serving && !s.volume.parked && !parked()
		if answered && s.stalled {
			s.untaken = 16
		} else if answered {
			s.taken += 16
			s.server.requests++
			if s.volume.broken {
				err = fmt.Errorf("%w: nbd%d", block.ErrIO, d.Index)
			}
			return true, err
		}
		if time.Since(begin) >= timer {
			if d.Timeout > 0 || len(d.slots) > 1 || d.slots[0] != p {
				if !p.dead {
					f.die(d, p)
				}
				return false, nil
			}
			begin, expired = time.Now(), nil
			f.expiries++
		}
		if expired == nil {
			expired = time.After(timer)
		}
		f.await(expired)
	}
	return false, nil
}

// Expiries counts the timers that have expired and restarted. The real driver logs each.
func (f *Fake) Expiries() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.expiries
}
