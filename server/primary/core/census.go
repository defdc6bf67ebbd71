package core

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// A plain client may give a connection up and continue on a new one, while writes of the old one are
// still on their way. The census orders an attachment's streams, so that such a write cannot follow
// a write of the new connection. See "Abandoned connections" in nbd/RELAY.md.

// resendGrace is how long a new stream waits for the first mutation of a reopened stream.
const resendGrace = time.Second

// census counts the streams of one attachment in this generation.
type census struct {
	streams uint64
	written uint64 // the highest count of a connection that has submitted a mutation
	// The newest client connection that has submitted a mutation, and when it arrived; 0 if none has.
	writer   block.UUID
	writerAt time.Duration
}

// counted is a connection's part of the census.
type counted struct {
	block.Census               // as of its Answer
	arrivedAt    time.Duration // the time of Connect
	graceUntil   time.Duration // new streams wait until then, or until its first mutation
}

// reopens reports whether this primary has served the connection's stream before.
func (s *sessions) reopens(c *Core, cn *Conn) bool { return cn.Attempt.Last.Generation == c.generation }

// countIn adds a connection that is being answered to the census.
func (s *sessions) countIn(c *Core, cn *Conn) {
	n := &cn.in.census
	if !s.reopens(c, cn) {
		n.streams++
	} else if !cn.readOnly {
		cn.counted.graceUntil = c.clock.latest + resendGrace
	}
	cn.counted.Streams = n.streams
	if n.writerAt > 0 && n.writer != cn.Attempt.Stream {
		cn.counted.WriterAge = max(c.clock.latest-n.writerAt, 1)
	}
}

// awaitsResend reports whether a new stream must wait for a reopened one. The new stream's first write
// would hand the reopened one back again, and a stream can probe its client only a few times for one
// reply.
func (s *sessions) awaitsResend(c *Core, cn *Conn) bool {
	return !s.reopens(c, cn) && slices.ContainsFunc(cn.in.conns, func(o *Conn) bool {
		return o.state == connOpen && c.clock.latest < o.counted.graceUntil
	})
}

// orderWriter takes note of an open connection's mutation. If a newer stream has written, it hands the
// connection back instead: only the stream's server can find out whether its client has left.
func (s *sessions) orderWriter(c *Core, cn *Conn) {
	n := &cn.in.census
	cn.counted.graceUntil = 0
	if cn.Attempt.Last.Generation == 0 && cn.counted.arrivedAt > n.writerAt {
		n.writer, n.writerAt = cn.Attempt.Stream, cn.counted.arrivedAt
	}
	if cn.counted.Streams >= n.written {
		n.written = cn.counted.Streams
	} else if cn.Attempt.Number > 0 {
		s.handBack(c, cn)
	}
}

// handBack completes a connection's waiting and future requests with ErrMoved, so that its stream
// opens the volume again. The connection stays open, because the stream must learn of a failure that
// keeps its running requests from finishing.
func (s *sessions) handBack(c *Core, cn *Conn) {
	cn.handedBack = true
	s.dropRequests(c, cn, func(op *Op) bool { return op.state != opRunning && op.state != opSyncing })
}

// addUnknownWriter counts a stream that may have written through an older primary.
func (n *census) addUnknownWriter() {
	n.streams++
	n.written = n.streams
}

// The primary's part in the failover of a plain client: see "Failover" in nbd/RELAY.md. A stream
// is known only through its listed connections, so nothing is remembered once they are drained.

// sameStream reports whether two connections are attempts for the same client connection.
func (cn *Conn) sameStream(o *Conn) bool {
	return cn.Attempt.Number > 0 && cn.Attempt.Stream == o.Attempt.Stream
}

// admitAttempt refuses an attempt that must not resend requests here.
func (s *sessions) admitAttempt(c *Core, a *attachment, cn *Conn) error {
	last := cn.Attempt.Last
	switch {
	case last.Generation > c.generation || last.CacheEpoch > c.info.CacheEpoch:
		c.reads.want()
		return fmt.Errorf("%w: the client was served in generation %d and cache epoch %d, which this primary has not reached; retry",
			block.ErrUnavailable, last.Generation, last.CacheEpoch)
	case !last.IsZero() && last.CacheEpoch < c.info.CacheEpoch:
		return CacheLost(last.CacheEpoch, c.info.CacheEpoch)
	case !last.IsZero() && a.numbered: // a relay that ignores the census would overwrite what the device wrote
		return fmt.Errorf("%w: the volume was used as a device on %s meanwhile", block.ErrInUse, a.node)
	case slices.ContainsFunc(a.conns, func(o *Conn) bool { return cn.sameStream(o) && o.Attempt.Number >= cn.Attempt.Number }):
		return fmt.Errorf("%w: attempt %d is not the stream's newest", block.ErrStale, cn.Attempt.Number)
	}
	return nil
}

// closeOlderAttempts closes the other connections of an admitted attempt's stream.
func (s *sessions) closeOlderAttempts(c *Core, a *attachment, cn *Conn) {
	for _, o := range slices.Clone(a.conns) {
		if cn.sameStream(o) {
			s.close(c, o, fmt.Errorf("%w: superseded by attempt %d", block.ErrStale, cn.Attempt.Number))
		}
	}
}
