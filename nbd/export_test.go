package nbd

import (
	"net"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/gabion-storage/gabion/internal/budget"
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

// Waiting returns the number of requests that wait for memory.
func (s *Server) Waiting() int { return s.cfg.Budget.Usage(budget.Direct, budget.Relayed).Waiting }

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

// SetCores simulates a number of cores while no connection has joined a loop.
func (s *Server) SetCores(n int) { s.loops = newLoopSet(n) }

// Loops returns the number of loops in use.
func (s *Server) Loops() int { return int(s.loops.used.Load()) }

// UseLoops changes the number of loops in use, as the load would.
func (s *Server) UseLoops(n int) { s.loops.used.Store(int32(n)) }

// LoopOf returns the number of a volume's loop, if n are in use.
func (s *Server) LoopOf(volume string, n int) int {
	return s.loops.pick(xxhash.Sum64String(volume), int32(n)).number
}

// The thresholds of the loops.
const CrowdSize, CrowdTime, JoinAfter = crowdSize, crowdTime, joinAfter
