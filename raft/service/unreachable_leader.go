package service

import (
	"context"
	"time"
)

const (
	// unreachableAfter is three heartbeats. It is less than the default of Config.DownAfter, so the
	// leader gives up before it reports all other nodes as down.
	unreachableAfter = 6 * time.Second
	// neverReachedAfter applies until the first heartbeat of a term.
	neverReachedAfter = 20 * time.Second
)

// abdicateIfUnreachable gives up leadership while no other server reaches this one; see "An
// unreachable leader" in DESIGN.md.
func (s *Service) abdicateIfUnreachable() {
	if s.config.Started == nil { // no heartbeats are expected
		return
	}
	s.whileLeading(time.Second, func(term uint64) {
		if s.nodes.allSilent(term, s.consensus.Name()) {
			ctx, cancel := context.WithTimeout(s.life, defaultDeadline)
			defer cancel()
			s.consensus.Abdicate(ctx, "no heartbeat of another server reaches this one: check its firewall and its metadata port")
		}
	})
}

// allSilent reports whether the leader of a term has long had no sign of life from any other node.
func (n *nodes) allSilent(term uint64, leader string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	var last time.Time
	limit := neverReachedAfter
	for name, l := range n.lives {
		if name == leader {
			continue
		}
		if l.heard {
			limit = unreachableAfter
		}
		if l.seen.After(last) {
			last = l.seen
		}
	}
	return n.term == term && !last.IsZero() && n.clock().Sub(last) >= limit
}
