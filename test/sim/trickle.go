package sim

import "time"

// A trickling route passes a few bytes a second towards one node. Each link sends its calls in order,
// and reports progress, so no timeout ends the wait.

// parcel is a call that has yet to pass a trickling route.
type parcel struct {
	bytes  int64
	passed func()
}

// trickle limits the links to a node, in bytes a second. Healing its routes ends that.
func (n *network) trickle(to *server, rate int64) {
	n.tracef("network: links to %s pass %d bytes a second", to.node, rate)
	for _, o := range n.servers {
		if o != to {
			r := n.route(o, to)
			r.trickles, r.rate = to, rate
		}
	}
}

// send calls passed once the link has sent a call, with the data that was charged since the last one.
func (l *link) send(passed func()) {
	m := parcel{overhead + l.charged, passed}
	if l.charged = 0; l.route.trickles != l.to && len(l.backlog) == 0 {
		passed()
	} else if l.backlog = append(l.backlog, m); len(l.backlog) == 1 {
		l.drip()
	}
}

// drip sends the next piece of the backlog. Of a broken link, only the first call may still arrive.
func (l *link) drip() {
	bytes, takes := l.backlog[0].bytes, time.Duration(0)
	if r := l.route; r.trickles == l.to {
		bytes = min(bytes, r.rate/10)
		takes = time.Duration(bytes * int64(time.Second) / r.rate)
	}
	l.after(takes, func() {
		m := &l.backlog[0]
		if m.bytes -= bytes; m.bytes == 0 {
			m.passed()
			l.backlog = l.backlog[1:]
		}
		switch {
		case l.broken && (m.bytes == 0 || l.chance(20)):
			l.backlog = nil
		case len(l.backlog) > 0:
			l.drip()
		}
	})
}

// trickle slows the links to a node down. Half of the time, the node first misses some writes.
func (f *faults) trickle() {
	if !f.mayPartition() {
		return
	}
	s := f.frail()
	if f.chance(50) {
		s.kill()
		f.startAgain(s)
	}
	f.net.trickle(s, oneOf[int64](f.rand, 2<<10, 16<<10, 128<<10))
	f.after(f.between(time.Second, partialFaultLimit), func() { f.net.join(s) })
}
