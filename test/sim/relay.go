package sim

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/resend"
)

// relay models a plain client's TCP connection, and the server that holds it. A device with a relay
// is one stream: its socket is the relay's current attempt, and its pending calls are the client's.
type relay struct {
	*device
	guard resend.Guard

	latency      time.Duration // of a probe, in each direction
	clientCut    time.Duration // until then, no packet passes between the client and the relay
	retransmitAt time.Duration // when the client's kernel repeats what that cut has dropped
	primaryCut   time.Duration // until then, no packet passes between the relay and other servers
	cutFrom      *server       // if set, primaryCut applies to this server only
	hungUp       bool          // the client has closed the connection, which the relay may not know

	received map[*call]time.Duration // when the relay parsed each pending call
	probed   *conn                   // the attempt for which a probe is under way
	probes   int
}

func newRelay(d *device) *relay {
	return &relay{device: d, latency: 200 * time.Microsecond, received: map[*call]time.Duration{}}
}

// carry takes a call from the client to the relay.
func (r *relay) carry(k *call) {
	arrive := func() {
		r.received[k] = r.now
		r.forward()
	}
	if r.now < r.retransmitAt {
		r.at(r.retransmitAt, arrive)
	} else {
		arrive()
	}
}

// attemptAnswered handles the primary's answer to an attempt. previous is nil for the first.
func (r *relay) attemptAnswered(info block.Info, previous *conn) {
	if previous == nil {
		r.guard.Open(info)
	} else if err := r.guard.Reopen(info, r.now, r.oldestWrite(), !previous.orderly); err != nil {
		r.fail(err)
		return
	}
	r.forward()
}

// oldestWrite returns when the relay parsed its oldest unanswered mutation, or else the time.
func (r *relay) oldestWrite() time.Duration {
	for _, k := range r.pending {
		if at, ok := r.received[k]; ok && k.op.Mutates() {
			return at
		}
	}
	return r.now
}

// forward sends the calls that the current attempt has not carried, as far as the guard permits.
func (r *relay) forward() {
	c := r.pick(nil)
	if c == nil {
		return
	}
	for _, k := range r.pending {
		switch _, ok := r.received[k]; {
		case !ok || k.conn == c:
		case k.op.Mutates() && r.guard.InDoubt():
			r.probe(c)
			return
		default:
			r.send(k, c)
		}
	}
}

// probe sends the client a byte, which its kernel acknowledges or answers with a reset. After a cut,
// the probe may be faster than the retransmission of the client's FIN.
func (r *relay) probe(c *conn) {
	if r.probed == c {
		return
	}
	r.probed, r.probes = c, r.probes+1
	r.at(max(r.now, r.clientCut)+r.latency, func() {
		reset := r.hungUp
		r.after(r.latency, func() {
			if reset {
				r.end()
			} else if r.pick(nil) == c {
				r.guard.Confirm()
				r.forward()
			}
		})
	})
}

// cutClient drops the packets between the client and the relay for d. TCP repeats them after a
// pause that grows with the outage.
func (r *relay) cutClient(d time.Duration) {
	r.tracef("dev %s: cut off from its relay for %v", r.node, d)
	r.clientCut = max(r.clientCut, r.now+d)
	r.retransmitAt = max(r.retransmitAt, r.clientCut+r.between(0, d))
}

// cutRelay drops all packets of the relay for d.
func (r *relay) cutRelay(d time.Duration) {
	r.cutClient(d)
	r.tracef("dev %s: its relay is cut off for %v", r.node, d)
	r.primaryCut = max(r.primaryCut, r.now+d)
	for _, c := range r.socks {
		c.toThere, c.toHere = max(c.toThere, r.primaryCut), max(c.toHere, r.primaryCut)
	}
}

// hangUp closes the client's socket, and returns the calls that it has given up. Its kernel still
// delivers what the client has sent, and then a FIN.
func (r *relay) hangUp() (abandoned []*call) {
	r.tracef("dev %s: the client hangs up", r.node)
	r.hungUp = true
	abandoned = slices.Clone(r.pending)
	for _, k := range abandoned {
		k.abandon()
	}
	if r.served != nil {
		r.at(max(r.now, r.retransmitAt)+r.between(0, 5*time.Millisecond), r.end)
	} else {
		r.end() // a client sends nothing before its handshake is over
	}
	return abandoned
}

// continueElsewhere lets a plain client give its connection up, and open another one with the same
// attachment. The history requires that no abandoned write overwrites a write of the new connection.
func (s *sim) continueElsewhere(d *device) (next *device, abandoned []*call) {
	abandoned = d.relay.hangUp()
	next = s.stage(s.view().Attachment(s.id, d.node))
	next.unfenced = true
	return next, abandoned
}
