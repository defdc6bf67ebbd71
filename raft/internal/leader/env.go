package leader

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// MaintainEvery is the period of the Rebuilder and the CloneCollector.
	MaintainEvery = 3 * time.Second
	commitTimeout = 30 * time.Second // for one command of a round that has no deadline
)

// Env is what every loop needs of its server.
type Env struct {
	// View returns the state as this server knows it now.
	View func() *metadata.View
	// Propose commits a command. A refusal by the state machine is returned as the error.
	Propose func(context.Context, *metapb.Command) (metadata.Result, error)
	Nodes   *liveness.Tracker
	Space   *Accountant
	Clock   func() time.Time
	Log     *slog.Logger
}

// roundTimer measures the time that this leader has observed.
type roundTimer struct {
	term uint64
	last time.Time
}

// lap returns the time since the previous round of a term, and whether this is its first. The time
// is capped, so that a leader that was frozen does not count its own pause.
func (t *roundTimer) lap(term uint64, now time.Time) (passed time.Duration, newTerm bool) {
	if newTerm = t.term != term; !newTerm {
		passed = min(now.Sub(t.last), 2*MaintainEvery)
	}
	t.term, t.last = term, now
	return passed, newTerm
}

// stopwatches measure, by key, how long this leader has seen something last. A stopwatch is dropped
// by a new term, and by a round that neither reads nor restarts it. The zero value is empty.
type stopwatches struct {
	timer       roundTimer
	passed      time.Duration
	before, now map[string]time.Duration // as of the previous round and of this one
}

// beginRound must precede the other calls of a round.
func (s *stopwatches) beginRound(term uint64, now time.Time) {
	passed, newTerm := s.timer.lap(term, now)
	if s.passed, s.before, s.now = passed, s.now, map[string]time.Duration{}; newTerm {
		s.before = nil
	}
}

// running reports whether the previous round kept a stopwatch.
func (s *stopwatches) running(key string) bool {
	_, ok := s.before[key]
	return ok
}

// elapsed reads a stopwatch, or starts it.
func (s *stopwatches) elapsed(key string) time.Duration {
	if s.restart(key); s.running(key) {
		s.now[key] = s.before[key] + s.passed
	}
	return s.now[key]
}

func (s *stopwatches) restart(key string) { s.now[key] = 0 }

// Requests tells a loop which ids clients have asked for since its last round.
type Requests struct {
	mu  sync.Mutex
	ids map[string]bool
}

// Requested records an id. It may be called during a round.
func (r *Requests) Requested(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ids == nil {
		r.ids = map[string]bool{}
	}
	r.ids[id] = true
}

func (r *Requests) take() (ids map[string]bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ids, r.ids = r.ids, nil
	return ids
}

// Waiters lists by key the calls that wait for something. The zero value is empty.
type Waiters[K, W comparable] struct {
	mu    sync.Mutex
	byKey map[K][]W
}

// Add lists a waiter until the returned function is called.
func (l *Waiters[K, W]) Add(key K, w W) (remove func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byKey == nil {
		l.byKey = map[K][]W{}
	}
	l.byKey[key] = append(l.byKey[key], w)
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.byKey[key] = slices.DeleteFunc(l.byKey[key], func(o W) bool { return o == w }); len(l.byKey[key]) == 0 {
			delete(l.byKey, key)
		}
	}
}

// Of returns a copy of a key's list, or nil.
func (l *Waiters[K, W]) Of(key K) []W {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.byKey[key])
}

// longestLull bounds a Lull, and with it the delay of whatever its inputs do not cover.
const longestLull = 5 * time.Minute

// Lull lets a loop skip its pass over the volumes while that would find nothing, as the last one
// did. See "Lulls" in DESIGN.md. The zero value has ended. It is not safe for concurrent use.
type Lull struct {
	inputs     []uint64
	began, end time.Time
	passes     int // that it has let through
}

// Lasts reports whether a round may skip its pass. If not, a new lull begins, and the pass must
// call End if it finds work, and EndBy with each of its deadlines. The inputs are counters that
// rise whenever something changes that the pass reads; the caller takes them before the pass.
func (l *Lull) Lasts(now time.Time, inputs ...uint64) bool {
	age := now.Sub(l.began) // unlike a deadline from the state, it is on the monotonic clock
	if slices.Equal(inputs, l.inputs) && age >= 0 && age < longestLull && now.Before(l.end) {
		return true
	}
	l.inputs, l.began, l.end = append(l.inputs[:0], inputs...), now, now.Add(longestLull)
	l.passes++
	return false
}

// End makes the next round do its pass.
func (l *Lull) End() { l.end = time.Time{} }

// EndBy ends the lull at a deadline, unless that had passed when the lull began.
func (l *Lull) EndBy(deadline time.Time) {
	if deadline.After(l.began) && deadline.Before(l.end) {
		l.end = deadline
	}
}
