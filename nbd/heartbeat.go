package nbd

import (
	"errors"
	"time"
)

const (
	beatEvery = 100 * time.Millisecond
	// patience is how long received bytes may stay unparsed. It is below any client's resend
	// timeout.
	patience = time.Second
)

var (
	errStalled = errors.New("nbd: the process was stopped for more than a second; requests received before the pause are discarded")
	errHeldUp  = errors.New("nbd: reading stalled for more than a second; requests received during the stall are discarded")
)

// age bounds how long ago a reader's unparsed bytes arrived.
type age struct {
	since time.Duration // all of it came after that
	oldAt time.Duration // socket data behind the old bytes arrived after this time
	old   int
	empty bool // the socket was, during the present read
}

// fresh notes that nothing waits.
func (a *age) fresh(now time.Duration) { *a = age{since: now, oldAt: now} }

// parsed notes that all that was read is parsed, but for the beginning of a request.
func (a *age) parsed() {
	if a.old <= 0 {
		a.since = a.oldAt
	}
}

// read notes that something was read. As long as the socket is never empty it has to be asked now and then how much waits.
func (a *age) read(now time.Duration, fd int) {
	switch {
	case a.empty:
		a.fresh(now)
	case a.old <= 0 && now-a.oldAt > patience/8:
		a.old, a.oldAt = waitingBytes(fd), now
	}
}

// beats notes every beatEvery that the process runs.
func (s *Server) beats() {
	t := time.NewTicker(beatEvery)
	defer t.Stop()
	for {
		select {
		case <-t.C:
			s.beatOnce()
		case <-s.stop:
			return
		}
	}
}

// beatOnce renews the heartbeat. After a gap it first raises the stall number,
// which ends every connection that was there: a reader either still sees the
// old beat or already the new number, never neither.
func (s *Server) beatOnce() {
	now := s.cfg.BootTime()
	gap := now - time.Duration(s.beat.Load())
	if gap <= patience {
		s.beat.Store(int64(now))
		return
	}
	number := s.stall.Add(1)
	s.beat.Store(int64(now))
	s.cfg.Log.Warn("the process was stopped; closing all connections so that clients resend their requests", "length", gap)
	for _, c := range s.snapshot() {
		if c.born < number {
			c.abort(errStalled)
		}
	}
}

// stalled reports whether the process was stopped while a connection that was
// made at stall number born may have had bytes waiting. Called after a read,
// before what it returned is looked at.
func (s *Server) stalled(born uint64) bool {
	beat := time.Duration(s.beat.Load()) // before the stall number, as beatOnce stores it after
	return s.stall.Load() != born || s.cfg.BootTime()-beat > patience
}
