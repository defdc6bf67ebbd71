package nbd

import (
	"runtime"
	"sync/atomic"
	"time"
)

// A synchronous client sends its next request a few microseconds after a reply, sooner than a
// thread can sleep and wake. A reader that finds no data therefore polls briefly first.
const (
	spinTime = 40 * time.Microsecond
	maxSkips = 64 // most spins skipped after an unsuccessful one
	// payloadGap is the interval between polls for the rest of a payload. The client takes longer
	// than this to copy each piece, and every poll takes the socket lock that the client needs to
	// send.
	payloadGap = 4 * time.Microsecond
)

// spinners limits the readers that spin concurrently, leaving at least one CPU for other work.
type spinners struct {
	now atomic.Int32
	max int32
}

func newSpinners() *spinners { return &spinners{max: int32(runtime.GOMAXPROCS(0) - 1)} }

func (s *spinners) enter() bool {
	if s.now.Add(1) <= s.max {
		return true
	}
	s.now.Add(-1)
	return false
}

func (s *spinners) leave() { s.now.Add(-1) }

// spin is a reader's busy-polling state. A connection polls less and less often while polling finds
// no data.
type spin struct {
	skips, skip int       // spins to skip now, and after the next unsuccessful spin
	until       time.Time // end of the current spin; zero if not spinning
}

func (p *spin) active() bool { return !p.until.IsZero() }

// more reports whether a reader that found no data should poll again, and waits until that is due.
func (p *spin) more(s *spinners, payload bool) bool {
	if !p.active() {
		if p.skips > 0 {
			p.skips--
			return false
		}
		if !s.enter() {
			return false
		}
		p.until = time.Now().Add(spinTime)
	}
	now := time.Now()
	if payload {
		for next := now.Add(payloadGap); now.Before(next); now = time.Now() {
		}
	}
	if now.Before(p.until) {
		return true
	}
	p.skip = min(2*p.skip+1, maxSkips)
	p.skips = p.skip
	p.end(s)
	return false
}

// found ends a successful spin.
func (p *spin) found(s *spinners) {
	if p.active() {
		p.skip = 0
		p.end(s)
	}
}

func (p *spin) end(s *spinners) {
	p.until = time.Time{}
	s.leave()
}
