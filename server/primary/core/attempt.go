package core

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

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
