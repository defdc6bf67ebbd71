package sim

import "time"

// pipe is a network port or a disk of finite speed. It serves its work in order of arrival.
type pipe struct {
	rate   int64         // bytes a second; 0: unlimited
	freeAt time.Duration // when the work so far ends
}

const (
	// overhead is what a message or a disk operation costs besides its data, in bytes.
	overhead = 256
	// backlogged is the length of a queue from which a replica reports congestion.
	backlogged = 200 * time.Millisecond
)

// load queues so many bytes, and returns how long it takes until they have passed.
func (p *pipe) load(now time.Duration, bytes int64) time.Duration {
	if p.rate > 0 {
		p.freeAt = max(p.freeAt, now) + time.Duration(bytes*int64(time.Second)/p.rate)
	}
	return p.queue(now)
}

func (p *pipe) queue(now time.Duration) time.Duration { return max(p.freeAt-now, 0) }

// loadData charges a client's read or write to the sender's port and to the disk. The messages and
// the operation that follow wait behind it.
func (m *handle) loadData(k kind, bytes int64) {
	now := m.near.now
	m.disk.speed.load(now, bytes)
	switch {
	case m.link == nil:
	case k == reads:
		m.disk.host.port.load(now, bytes)
	default:
		m.near.host.port.load(now, bytes)
		m.link.charged += bytes
	}
}

// congested models Congested of a replica or a link: a backlog that moves.
func (m *handle) congested() bool {
	d, now := m.disk, m.near.now
	if l := m.link; l != nil {
		if l.broken || l.silence > 0 || len(l.waiting) == 0 {
			return false
		}
		if len(l.backlog) > 0 || max(l.from.host.port.queue(now), d.host.port.queue(now)) >= backlogged {
			return true
		}
	}
	return d.speed.queue(now) >= backlogged && d.held[writes] == nil
}

// overload limits the ports or the disks of one node or of all. Their queues grow to seconds.
func (f *faults) overload() {
	nodes, ports := f.net.servers, f.chance(50)
	if f.chance(50) {
		nodes = []*server{f.weak()}
	}
	rate := oneOf[int64](f.rand, 64<<10, 1<<20)
	f.tracef("%d nodes are limited to %d bytes a second; ports: %t", len(nodes), rate, ports)
	limit := func(rate int64) {
		for _, s := range nodes {
			if ports {
				s.host.port.rate = rate
			} else {
				s.host.limitDisks(rate)
			}
		}
	}
	limit(rate)
	f.burst()
	f.after(f.between(10*time.Millisecond, partialFaultLimit), func() { limit(0) })
}

func (h *host) limitDisks(rate int64) {
	for _, d := range h.disks {
		d.speed.rate = rate
	}
}
