package link

import "sync/atomic"

// Stats holds the counters of a Dialer or Server since its creation.
type Stats struct {
	Connections int    // open now
	Accepted    uint64 // connections that passed the handshake
	Requests    uint64 // sent by a Dialer's clients, or served; without pings
	Received    uint64 // bytes
	Sent        uint64 // bytes
}

type counters struct {
	connections                        atomic.Int64
	accepted, requests, received, sent atomic.Uint64
}

// Stats may be called at any time.
func (c *counters) Stats() Stats {
	return Stats{
		Connections: int(c.connections.Load()), Accepted: c.accepted.Load(), Requests: c.requests.Load(),
		Received: c.received.Load(), Sent: c.sent.Load(),
	}
}
