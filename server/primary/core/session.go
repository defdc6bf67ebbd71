package core

import (
	"cmp"
	"crypto/subtle"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// Conn is one connection. Its exported fields are set before Connect.
type Conn struct {
	Stream     block.Stream
	Attachment block.AttachmentID
	Epoch      block.CacheEpoch    // numbered sessions
	Number     block.SessionNumber // 0: plain
	Patient    bool                // a numbered session whose client resends only in a newer one
	Attempt    block.Attempt       // plain connections whose requests a server may resend
	Tag        any                 // reserved for the driver

	state           connState
	arrival         arrival
	answeredIn      block.CacheEpoch // 0 until it is answered
	readOnly        bool
	silent          bool // closing needs no notification of the stream
	handedBack      bool // its requests complete with ErrMoved; see census.go
	running         int  // requests in flight
	firstOp, lastOp *Op
	in              *attachment // nil once it is forgotten
	age             age         // until it is answered
	counted         counted
}

type connState uint8

const (
	connWaiting connState = iota // for its Answer
	connOpen
	connClosed // stays in its attachment's list until it is drained
)

// sessions has the volume's attachments and their connections. A connection is answered only when no
// request of an older session of its attachment is in flight.
type sessions struct {
	attachments []*attachment // in order of ID
}

// attachment is one consumer's right to connect, with its connections.
type attachment struct {
	id       block.AttachmentID
	node     string
	readOnly bool
	revoked  bool // being detached, or gone from the map
	gone     bool // gone from the map: nothing to confirm
	digest   [32]byte
	newest   session // the highest seen
	numbered bool    // the last connection admitted was a device's
	census   census
	conns    []*Conn // in order of Connect; closed ones until they are drained
}

// session identifies a group of an attachment's connections that are superseded together. Each
// cache epoch has its own device, which numbers sessions from 1. All plain clients share the zero
// session, which is older than any other.
type session struct {
	epoch  block.CacheEpoch
	number block.SessionNumber
}

func (cn *Conn) session() session {
	if cn.Number == 0 {
		return session{}
	}
	return session{cn.Epoch, cn.Number}
}

func (s session) before(o session) bool {
	return s.epoch < o.epoch || s.epoch == o.epoch && s.number < o.number
}

// Authorize finds the attachment whose token has this SHA-256 digest. Its running time does not
// depend on the digest.
func (c *Core) Authorize(digest [32]byte) (block.AttachmentID, bool) {
	var id block.AttachmentID
	found := 0
	for _, a := range c.sessions.attachments {
		if same := subtle.ConstantTimeCompare(a.digest[:], digest[:]); same == 1 && !a.revoked {
			id, found = a.id, 1
		}
	}
	return id, found == 1
}

// Connect adds a connection to a session; an Answer action follows. A newer session, or a newer
// attempt of a stream, closes older ones at once and is answered when they are drained. The driver
// calls Now first.
func (c *Core) Connect(cn *Conn) {
	if err := c.sessions.admit(c, cn); err != nil {
		cn.state = connClosed
		c.act(Answer{cn, err})
		return
	}
	a := c.sessions.attachment(cn.Attachment)
	if a.newest.before(cn.session()) {
		a.newest = cn.session()
		if cn.Number > 1 {
			c.reconnects.Devices++
		}
		for _, o := range slices.Clone(a.conns) {
			if o.session().before(a.newest) {
				c.sessions.close(c, o, fmt.Errorf("%w: superseded by session %d", block.ErrStale, cn.Number))
			}
		}
	}
	c.sessions.closeOlderAttempts(c, a, cn)
	cn.in, cn.readOnly, a.numbered = a, a.readOnly, cn.Number > 0
	cn.arrival, cn.counted.arrivedAt = c.arrival(), c.clock.latest
	a.conns = append(a.conns, cn)
}

// admit returns the reason for rejecting a new connection, or nil.
func (s *sessions) admit(c *Core, cn *Conn) error {
	a := s.attachment(cn.Attachment)
	switch {
	case c.over != nil:
		return c.over
	case c.handover != handoverNone:
		return ErrHandedOver
	case a == nil || a.revoked:
		return fmt.Errorf("%w: the attachment was revoked", block.ErrPermission)
	case cn.Number == 0:
		if slices.ContainsFunc(a.conns, func(o *Conn) bool { return o.Number > 0 && o.state != connClosed }) {
			return fmt.Errorf("%w: the volume is in use as a device on %s", block.ErrInUse, a.node)
		}
		return s.admitAttempt(c, a, cn)
	case cn.Epoch < c.info.CacheEpoch:
		return CacheLost(cn.Epoch, c.info.CacheEpoch)
	case cn.Epoch > c.info.CacheEpoch:
		c.reads.want()
		return fmt.Errorf("%w: cache epoch %d is newer than this primary's; retry", block.ErrUnavailable, cn.Epoch)
	case cn.session().before(a.newest):
		return fmt.Errorf("%w: session %d is older than session %d", block.ErrStale, cn.Number, a.newest.number)
	}
	return nil
}

// Disconnect reports that a connection has ended, or that its caller no longer waits for the
// Answer. Its requests that are not in flight are dropped.
func (c *Core) Disconnect(cn *Conn) {
	cn.silent = true
	c.sessions.close(c, cn, ErrConnClosed)
}

// close stops accepting requests from a connection, drops those that are not in flight, in order,
// and notifies the stream. The connection is removed when the rest have been answered.
func (s *sessions) close(c *Core, cn *Conn, reason error) {
	was := cn.state
	if was == connClosed {
		return
	}
	cn.state = connClosed
	s.dropRequests(c, cn, func(op *Op) bool { return op.state != opRunning })
	if !cn.silent {
		if was == connWaiting {
			c.act(Answer{cn, reason})
		} else {
			c.act(CloseConn{cn, reason})
		}
	}
	s.drained(cn)
}

// dropRequests refuses some of a connection's requests, in order.
func (s *sessions) dropRequests(c *Core, cn *Conn, drops func(*Op) bool) {
	for op := cn.firstOp; op != nil; {
		next := op.nextConn
		if drops(op) {
			c.finish(op, c.refusal(cn))
		}
		op = next
	}
}

// accepts reports whether an answered connection may start requests.
func (cn *Conn) accepts() bool { return cn.state == connOpen && !cn.handedBack }

// drained removes a connection if it is closed and has no request in flight.
func (s *sessions) drained(cn *Conn) {
	a := cn.in
	if a == nil || cn.state != connClosed || cn.running > 0 {
		return
	}
	cn.in = nil
	a.conns = slices.DeleteFunc(a.conns, func(o *Conn) bool { return o == cn })
	if a.gone && len(a.conns) == 0 {
		s.forget(a.id)
	}
}

// answer answers waiting connections once the volume is serving and no request of another
// session, or of an older attempt of the same stream, is in flight.
func (s *sessions) answer(c *Core) {
	if !c.serving {
		return
	}
	for _, a := range s.attachments {
		for _, cn := range a.conns {
			if cn.state != connWaiting {
				continue
			}
			others := slices.ContainsFunc(a.conns, cn.waitsFor) || s.awaitsResend(c, cn)
			if !others && c.leases.solePrimary(c, cn.arrival) { // a stale primary could announce an old size
				cn.state, cn.answeredIn = connOpen, c.info.CacheEpoch
				s.countIn(c, cn)
				c.act(Answer{Conn: cn})
			}
		}
	}
}

// waitsFor reports whether o must be drained before cn is answered.
func (cn *Conn) waitsFor(o *Conn) bool {
	return o.state == connClosed && (o.session() != cn.session() || cn.sameStream(o))
}

// cacheEpoch is the one that the client relies on; 0 for a plain client that was never answered.
func (cn *Conn) cacheEpoch() block.CacheEpoch {
	if cn.Number > 0 {
		return cn.Epoch
	}
	return cmp.Or(cn.answeredIn, cn.Attempt.Last.CacheEpoch)
}

// raiseEpoch closes every connection whose client relies on an earlier cache epoch.
func (s *sessions) raiseEpoch(c *Core) {
	for _, a := range s.attachments {
		for _, cn := range slices.Clone(a.conns) {
			if epoch := cn.cacheEpoch(); epoch > 0 && epoch < c.info.CacheEpoch {
				s.close(c, cn, CacheLost(epoch, c.info.CacheEpoch))
			}
		}
	}
}

// CacheLost returns the error for a client of an earlier cache epoch.
func CacheLost(old, served block.CacheEpoch) error {
	return fmt.Errorf("%w: the cache epoch rose from %d to %d; detach the device and attach it again", block.ErrCacheLost, old, served)
}

func (s *sessions) attachment(id block.AttachmentID) *attachment {
	for _, a := range s.attachments {
		if a.id == id {
			return a
		}
	}
	return nil
}

// adopt applies the map's attachments, and closes the connections of those that are
// revoked or absent.
func (s *sessions) adopt(c *Core, list []Attachment) {
	for _, m := range list {
		a := s.attachment(m.ID)
		if a == nil {
			a = &attachment{id: m.ID}
			s.attachments = append(s.attachments, a)
		}
		a.node, a.readOnly, a.digest = m.Node, m.ReadOnly, m.TokenDigest
		if m.Revoking {
			s.revoke(c, a)
		}
	}
	for _, a := range slices.Clone(s.attachments) {
		if !slices.ContainsFunc(list, func(m Attachment) bool { return m.ID == a.id }) {
			a.gone = true
			s.revoke(c, a)
			if len(a.conns) == 0 {
				s.forget(a.id)
			}
		}
	}
	slices.SortFunc(s.attachments, func(a, b *attachment) int { return a.id.Compare(b.id.UUID) })
}

func (s *sessions) revoke(c *Core, a *attachment) {
	a.revoked = true
	for _, cn := range slices.Clone(a.conns) {
		s.close(c, cn, fmt.Errorf("%w: the attachment was revoked", block.ErrPermission))
	}
}

// revoked returns an attachment that is revoked and drained and awaits ConfirmDetach, or nil.
func (s *sessions) revoked() *attachment {
	for _, a := range s.attachments {
		if a.revoked && !a.gone && len(a.conns) == 0 {
			return a
		}
	}
	return nil
}

func (s *sessions) forget(id block.AttachmentID) {
	s.attachments = slices.DeleteFunc(s.attachments, func(a *attachment) bool { return a.id == id })
}

// Info returns the export's properties for a connection. After a handover it reports the maximum
// size, because only the next primary knows how far the volume has grown.
func (c *Core) Info(cn *Conn) block.Info {
	i := DeviceInfo(&c.info, cn.readOnly, cn.Number)
	if cn.Attempt.Number > 0 {
		i.Served = block.Served{CacheEpoch: cn.answeredIn, Generation: c.generation}
		i.Census = cn.counted.Census
	}
	if cn.Patient {
		i.Term = block.Term{Generation: c.generation, Follows: c.follows}
	}
	if c.handover == handoverDone {
		i.Size = block.MaxVolumeSize
	}
	return i
}

// lastServed returns the newest generation before m's in which a session may have been answered. A
// resignation grants the volume to a successor, which then takes a grant of its own. The first of
// these serves nothing. before is the map that preceded m's grant.
func lastServed(m, before *Map) block.Generation {
	if before.Orderly && !before.Opened && before.Node == m.Node && before.Generation+1 == m.Generation {
		return before.Generation - 1
	}
	return m.Generation - 1
}

// DeviceInfo returns the properties that a volume announces to a session.
func DeviceInfo(v *VolumeInfo, readOnly bool, n block.SessionNumber) block.Info {
	return block.Info{
		Size: v.Size, PreferredBlock: v.BlockSize,
		ReadOnly: readOnly, MultiConn: true, Resends: n > 0,
	}
}

// dropParked closes the connections that have pending requests, and those of devices, whose sockets
// may hold some, if rep is the first replica of some extent group to be fenced. An older primary may have
// served that group until now. Clients may have resent the requests there, followed by newer writes
// that must not be overwritten.
func (s *sessions) dropParked(c *Core, rep *Replica) {
	if !c.serving || !rep.inSync() || !c.groups.some(func(replicas []*Replica) bool {
		return slices.Contains(replicas, rep) && !c.leases.anyFenced(c, replicas)
	}) {
		return
	}
	for _, a := range s.attachments {
		a.census.addUnknownWriter()
		for _, cn := range slices.Clone(a.conns) {
			if cn.firstOp != nil || cn.Number > 0 && cn.state == connOpen {
				s.close(c, cn, errLateSeal)
			}
		}
	}
}
