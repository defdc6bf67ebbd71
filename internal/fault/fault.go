// Package fault holds the named delay and fail points of a server that was
// started with --fault-injection. Production code calls Hit unconditionally: a nil
// *Set costs a nil check, and one without rules an atomic load.
package fault

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
)

// Points are the steps that can be delayed or failed: "operation.step".
var Points = slices.Concat(faultpoint.Server, faultpoint.Kernel, faultpoint.LUKS)

// Rule describes the fault to inject at a point. A zero Count means every time.
type Rule struct {
	Point string
	Match string // only hits with this detail (a volume or disk id)
	Delay time.Duration
	Hold  bool   // wait until the rule is cleared
	Error string // "io", "nospace", "unavailable"
	Count int
}

var kinds = map[string]error{
	"":            nil,
	"io":          block.ErrIO,
	"nospace":     block.ErrNoSpace,
	"unavailable": block.ErrUnavailable,
}

type armed struct {
	Status
	cleared chan struct{}
}

// Set is the rules of one server. Safe for concurrent use.
type Set struct {
	mu    sync.Mutex
	rules []*armed
	inUse atomic.Bool // rules is not empty; an unused Set must not serialise requests on mu
}

// Arm adds a rule. An unknown point, an unknown error or a negative number is ErrInvalid.
func (s *Set) Arm(r Rule) error {
	if !slices.Contains(Points, r.Point) {
		return fmt.Errorf("%w: no fault point %.60q; the points are %v", block.ErrInvalid, r.Point, Points)
	}
	if _, ok := kinds[r.Error]; !ok {
		return fmt.Errorf("%w: a fault's error must be io, nospace or unavailable, not %.60q", block.ErrInvalid, r.Error)
	}
	if r.Count < 0 || r.Delay < 0 {
		return fmt.Errorf("%w: a fault's count and delay cannot be negative", block.ErrInvalid)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rules = append(s.rules, &armed{Status{Rule: r}, make(chan struct{})})
	s.inUse.Store(true)
	return nil
}

// Clear removes a point's rules, or all rules if point is empty, and releases blocked callers.
func (s *Set) Clear(point string) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rules = slices.DeleteFunc(s.rules, func(a *armed) bool {
		if point != "" && a.Point != point {
			return false
		}
		close(a.cleared)
		return true
	})
	s.inUse.Store(len(s.rules) > 0)
}

// Armed reports whether Hit would apply a rule. A fast path that must not block, or that bypasses
// the point, yields to the general path only then, so that tests run the code that production runs.
func (s *Set) Armed(point, detail string) bool {
	return s != nil && s.inUse.Load() && s.matches(point, detail)
}

func (s *Set) matches(point, detail string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.find(point, detail) != nil
}

// Hits is how often the rules now armed at a point have been hit.
func (s *Set) Hits(point string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := 0
	for _, a := range s.rules {
		if a.Point == point {
			n += a.Hits
		}
	}
	return n
}

// Status is an armed rule with its hit count.
type Status struct {
	Rule
	Hits int
}

// Rules lists the armed rules, in order.
func (s *Set) Rules() []Status {
	s.mu.Lock()
	defer s.mu.Unlock()
	list := make([]Status, len(s.rules))
	for i, a := range s.rules {
		list[i] = a.Status
	}
	return list
}

// Hit is called at a point, with the affected object's id as detail. It applies the first matching
// rule's delay or hold, and returns that rule's error, wrapped.
func (s *Set) Hit(point, detail string) error {
	if s == nil || !s.inUse.Load() {
		return nil
	}
	a := s.take(point, detail)
	if a == nil {
		return nil
	}
	if a.Hold {
		<-a.cleared
	} else if a.Delay > 0 {
		select {
		case <-time.After(a.Delay):
		case <-a.cleared:
		}
	}
	if err := kinds[a.Error]; err != nil {
		return fmt.Errorf("fault injected at %s: %w", point, err)
	}
	return nil
}

func (s *Set) take(point, detail string) *armed {
	s.mu.Lock()
	defer s.mu.Unlock()
	a := s.find(point, detail)
	if a != nil {
		a.Hits++
	}
	return a
}

// find returns the first rule that applies. Called with mu held.
func (s *Set) find(point, detail string) *armed {
	for _, a := range s.rules {
		if a.Point == point && (a.Count == 0 || a.Hits < a.Count) && (a.Match == "" || a.Match == detail) {
			return a
		}
	}
	return nil
}
