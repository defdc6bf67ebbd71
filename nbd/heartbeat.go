package nbd

import (
	"errors"
	"time"
)

const (
	beatEvery = 100 * time.Millisecond
	// holdUpLimit is how long received bytes may stay unparsed. It is below any client's resend
	// timeout.
	holdUpLimit = time.Second
	// longStall is a pause after which even a plain client may have given up. Its FIN can then be
	// stuck behind unsent data, so an open connection proves nothing.
	longStall = 10 * time.Second
)

var (
	errStalled = errors.New("nbd: the process was stopped for more than a second; requests received before the pause are discarded")
	errHeldUp  = errors.New("nbd: reading stalled for more than a second; requests received during the stall are discarded")
)

// age bounds how long ago a reader's unparsed bytes arrived.
type age struct {
	since time.Duration // all unparsed bytes arrived after this time
	oldAt time.Duration // socket data behind the old bytes arrived after this time
	old   int
	empty bool // the socket was empty during the current read
}

// fresh records that there are no unparsed bytes.
func (a *age) fresh(now time.Duration) { *a = age{since: now, oldAt: now} }

// parsed records that all bytes read so far are parsed, except for a partial request.
func (a *age) parsed() {
	if a.old <= 0 {
		a.since = a.oldAt
	}
}

// read records a read. While the socket never empties, it periodically samples the backlog.
func (a *age) read(now time.Duration, backlog func() int) {
	switch {
	case a.empty:
		a.fresh(now)
	case a.old <= 0 && now-a.oldAt > holdUpLimit/8:
		a.old, a.oldAt = backlog(), now
	}
}

// beatOnce renews the heartbeat. After a gap it first increments the stall number, which closes the
// connections of resending clients. After a long one it also closes those that hold requests.
// A reader thus always sees the stale heartbeat or the new number.
func (s *Server) beatOnce() {
	now := s.cfg.BootTime()
	gap := now - time.Duration(s.beat.Load())
	if gap <= holdUpLimit {
		s.beat.Store(int64(now))
		return
	}
	if gap > longStall {
		s.suspectUntil.Store(int64(now + holdUpLimit))
	}
	number := s.stall.Add(1)
	s.beat.Store(int64(now))
	s.cfg.Log.Warn("the process was stopped; closing the connections of kernel devices, which resend their requests", "length", gap)
	for _, c := range s.snapshot() {
		if plain := c.plain.Load(); !plain && c.stall < number || plain && gap > longStall && !c.resting() {
			c.abort(errStalled)
		}
	}
}

// waitsThroughStalls reports whether the client never resends a request on another connection of
// its session.
func (c *conn) waitsThroughStalls() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.info.Resends {
		return c.patient
	}
	return !c.failover.declined
}

// resting reports whether the connection holds no request, not even in part.
func (c *conn) resting() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.idle && c.inflight == 0
}

// lostToStall reports whether a stall ends the connection. The reader calls it after each read,
// before parsing. A plain client keeps its connection, unless it has hung up or its bytes have
// waited through a long stall.
func (c *conn) lostToStall() bool {
	number, stalled := c.srv.lastStall()
	if !stalled && number == c.stall {
		return false
	}
	beat, now := time.Duration(c.srv.beat.Load()), c.srv.cfg.BootTime()
	waitedLong := now-beat > longStall || now < time.Duration(c.srv.suspectUntil.Load())
	if !c.plain.Load() || waitedLong || hungUp(uintptr(c.link.fd)) {
		return true
	}
	c.stall = number
	return false
}

// lastStall returns the stall number, and whether the process was suspended after it was raised.
func (s *Server) lastStall() (number uint64, stalled bool) {
	// Load this first, because beatOnce stores it after the stall number.
	beat := time.Duration(s.beat.Load())
	return s.stall.Load(), s.cfg.BootTime()-beat > holdUpLimit
}
