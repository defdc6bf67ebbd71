// Package relaywire encodes Gabion's additions to the NBD handshake. The layouts are in
// nbd/RELAY.md, under "Failover", "Abandoned connections" and "Patient clients".
package relaywire

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	// OptNoResend is the option by which a client says that it fails over by itself.
	OptNoResend = uint32(0x67620002)
	// OptPatient is the option by which a client says that it resends only in a newer session.
	OptPatient = uint32(0x67620003)
	// InfoTerm is the type of the NBD_REP_INFO that carries a block.Term.
	InfoTerm = uint16(0x6763)
	// InfoCensus is the type of the NBD_REP_INFO that carries a block.Census.
	InfoCensus = uint16(0x6764)
	// InfoServed is the type of the NBD_REP_INFO that carries a block.Served.
	InfoServed = uint16(0x6762)
	// KeepaliveInterval is how often a primary tells a waiting relay that it is running.
	KeepaliveInterval = 500 * time.Millisecond

	version     = 1
	servedSize  = 16
	termSize    = 16
	censusSize  = 16
	attemptSize = 2 + 16 + 8 + servedSize
)

// AppendOption appends the data of the RELAY option. client is an IP address, or empty.
func AppendOption(p []byte, a block.Attempt, client string) []byte {
	if a.Number > 0 {
		p = wire.Append(append(p, 0, version), a.Stream, a.Number, a.Last.CacheEpoch, a.Last.Generation)
	}
	return append(p, client...)
}

// ParseOption decodes the data of the RELAY option. A part that is absent is returned as zero.
func ParseOption(p []byte) (a block.Attempt, client netip.Addr, err error) {
	if len(p) > 0 && p[0] == 0 {
		if a, err = parseAttempt(p); err != nil {
			return block.Attempt{}, client, err
		}
		p = p[attemptSize:]
	}
	if len(p) > 0 {
		if client, err = netip.ParseAddr(string(p)); err != nil {
			return block.Attempt{}, client, fmt.Errorf("%w: the client's host is not an IP address", block.ErrInvalid)
		}
	}
	return a, client, nil
}

func parseAttempt(p []byte) (a block.Attempt, err error) {
	switch {
	case len(p) > 1 && p[1] != version:
		return a, fmt.Errorf("%w: RELAY version %d is not known", block.ErrInvalid, p[1])
	case len(p) < attemptSize:
		return a, fmt.Errorf("%w: RELAY has %d bytes, and an attempt needs %d", block.ErrInvalid, len(p), attemptSize)
	}
	a.Stream, a.Number = block.UUID(p[2:18]), binary.BigEndian.Uint64(p[18:])
	if a.Stream.IsZero() || a.Number == 0 {
		return a, fmt.Errorf("%w: RELAY has a zero stream id or attempt number", block.ErrInvalid)
	}
	a.Last, err = ParseServed(p[attemptSize-servedSize : attemptSize])
	return a, err
}

// ParseServed decodes a cache epoch and a generation.
func ParseServed(p []byte) (block.Served, error) {
	if len(p) != servedSize {
		return block.Served{}, fmt.Errorf("%w: cache epoch and generation take %d bytes, not %d", block.ErrInvalid, servedSize, len(p))
	}
	s := block.Served{
		CacheEpoch: block.CacheEpoch(binary.BigEndian.Uint64(p)),
		Generation: block.Generation(binary.BigEndian.Uint64(p[8:])),
	}
	if (s.CacheEpoch == 0) != (s.Generation == 0) {
		return block.Served{}, fmt.Errorf("%w: only one of cache epoch and generation is zero", block.ErrInvalid)
	}
	return s, nil
}

// ParseTerm decodes a generation and the one that it follows.
func ParseTerm(p []byte) (block.Term, error) {
	if len(p) != termSize {
		return block.Term{}, fmt.Errorf("%w: a term takes %d bytes, not %d", block.ErrInvalid, termSize, len(p))
	}
	t := block.Term{Generation: block.Generation(binary.BigEndian.Uint64(p)), Follows: block.Generation(binary.BigEndian.Uint64(p[8:]))}
	if t.Follows >= t.Generation {
		return block.Term{}, fmt.Errorf("%w: generation %d cannot follow generation %d", block.ErrInvalid, t.Generation, t.Follows)
	}
	return t, nil
}

// ParseCensus decodes a count of streams, and the age of a writer in nanoseconds.
func ParseCensus(p []byte) (block.Census, error) {
	if len(p) != censusSize {
		return block.Census{}, fmt.Errorf("%w: a census takes %d bytes, not %d", block.ErrInvalid, censusSize, len(p))
	}
	c := block.Census{Streams: binary.BigEndian.Uint64(p), WriterAge: time.Duration(binary.BigEndian.Uint64(p[8:]))}
	if c.WriterAge < 0 {
		return block.Census{}, fmt.Errorf("%w: the age of a writer is negative", block.ErrInvalid)
	}
	return c, nil
}
