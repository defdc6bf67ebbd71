package nbd

import (
	"net"
	"slices"
	"time"
)

// SetClock replaces the monotonic clock of requests before the server serves.
func (s *Server) SetClock(now func() time.Duration) { s.now = now }

// Resting reports whether no connection holds a request.
func (s *Server) Resting() bool {
	return !slices.ContainsFunc(s.snapshot(), func(c *conn) bool { return !c.resting() })
}

// Prepare sets a served connection's socket options.
func Prepare(nc net.Conn) error {
	_, err := prepareSocket(nc)
	return err
}

// Errnos is the errno that the table has for each sentinel.
func Errnos() map[error]uint32 {
	all := map[error]uint32{}
	for _, o := range outcomes {
		all[o.err] = o.errno
	}
	return all
}

// Parting reports whether a connection has begun to wait for its requests after DISC.
func (s *Server) Parting() bool {
	return slices.ContainsFunc(s.snapshot(), func(c *conn) bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.parting
	})
}

// LastBeat returns the time of the latest heartbeat.
func (s *Server) LastBeat() time.Duration { return time.Duration(s.beat.Load()) }

// AwaitsPayload reports whether a connection waits for payload memory.
func (s *Server) AwaitsPayload() bool {
	return slices.ContainsFunc(s.snapshot(), func(c *conn) bool {
		c.payloads.mu.Lock()
		defer c.payloads.mu.Unlock()
		return len(c.payloads.waiting) > 0
	})
}

// Members returns the number of connections that a loop reads.
func (s *Server) Members() (n int) {
	for _, c := range s.snapshot() {
		c.member.mu.Lock()
		if c.member.poller != nil {
			n++
		}
		c.member.mu.Unlock()
	}
	return n
}

// The thresholds of the loops.
const CrowdSize, CrowdTime, JoinAfter = crowdSize, crowdTime, joinAfter
