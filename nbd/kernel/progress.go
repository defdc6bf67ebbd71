package kernel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/internal/alive"
)

// This file decides when a device gives up its sockets; see "Slow or dead" in DESIGN.md.

const (
	// backlogBytes in a send buffer cannot have left at once, so their acknowledgement shows
	// that a full path works.
	backlogBytes = 64 << 10

	// A device that gets no replies asks the metadata service: often at first, and then rarely.
	inquireAfter = 1500 * time.Millisecond
	inquireOften = time.Second
	inquireLimit = 10 * time.Second
	inquireRare  = 5 * time.Second

	// Sysfs does not count a flush as in flight, and samples cannot tell whether it was sent just
	// before the last reply or just after. So a device's server is watched for this long after any
	// traffic.
	flushWatch = 15 * time.Second
)

var errUndelivered = fmt.Errorf("%w: the server has acknowledged no byte for %v: check the network and its MTU", block.ErrUnavailable, alive.BrokenAfter)

func backlogged(s SocketInfo) bool { return s.Unsent >= backlogBytes }

// activity is what a device's sockets have done.
type activity struct {
	sockets   []SocketInfo // the last sample
	heard     time.Time    // bytes last arrived, or the server was not being watched
	drained   time.Time    // part of a backlog was last acknowledged
	replied   time.Time    // bytes last arrived, or no reply was known to be due
	used      time.Time    // bytes last arrived or were sent
	owed      bool         // bytes were sent since any arrived
	delivered []time.Time  // by socket: bytes were last acknowledged, or none was under way
	inquire   time.Time    // the earliest time of the next metadata query
	stalls    stallDetector
}

// update takes a sample. It reports whether bytes have arrived, and returns an error if a socket is
// broken.
func (a *activity) update(sockets []SocketInfo, now time.Time) (received bool, err error) {
	if a.sockets == nil {
		*a = activity{sockets: sockets, heard: now, replied: now, used: now, delivered: make([]time.Time, len(sockets))}
	}
	for i, s := range sockets {
		before := a.sockets[i]
		acknowledged := s.Sent-uint64(s.Unsent) > before.Sent-uint64(before.Unsent)
		if s.Taken+uint64(s.Untaken) > before.Taken+uint64(before.Untaken) {
			a.heard, a.replied, a.used, a.owed, received = now, now, now, false, true
		} else if s.Sent > before.Sent {
			a.used, a.owed = now, true
		}
		if acknowledged && backlogged(before) {
			a.drained = now
		}
		if acknowledged || !s.AwaitsAck || a.delivered[i].IsZero() {
			a.delivered[i] = now
		} else if now.Sub(a.delivered[i]) >= alive.BrokenAfter {
			err = errUndelivered
		}
	}
	a.sockets = sockets
	if a.stalls.receiverStalled(sockets) {
		err = errUnread
	}
	return received, err
}

// served returns when the server last replied or took part of a backlog.
func (a *activity) served() time.Time {
	if a.drained.After(a.replied) {
		return a.drained
	}
	return a.replied
}

// route is what a device knows of the primary behind its session.
type route struct {
	session   block.SessionNumber
	primary   string // when the session was opened; empty until the metadata service has told it
	outdated  bool   // that service has named another since
	opening   bool   // this process has opened the session, and awaits that service's first answer
	inquiring bool
}

// follows reports whether r has the newest session that was seen, and starts observing a new one
// once it has sockets. Until then the record names the previous server.
func (k *memory) follows(r *record) bool {
	if r.Session > k.route.session && len(r.Sockets) > 0 {
		k.route, k.activity = route{session: r.Session}, activity{}
		if !r.Indirect {
			k.route.primary = r.Server
		}
	}
	return r.Session == k.route.session
}

// observe samples a device, and must be called every stall.Tick. If the device waits for a server
// that is dead or replaced, it destroys the sockets and returns the reason. That is always safe, so
// it needs no lock.
func (m *Manager) observe(r *record) (reason error) {
	inFlight, sockets := m.cfg.Kernel.InFlight(r.Index), m.sockets(r)
	m.followBacklog(r, inFlight)
	inquire := false
	m.conditions.with(r.Backend(), func(k *memory) {
		switch {
		case !k.follows(r):
		case !established(sockets):
			k.activity = activity{}
		default:
			k.down, k.recalled = time.Time{}, false // another process may have reconnected it
			inquire, reason = m.judge(k, r.Sockets[0].Remote.String(), sockets, inFlight)
			if !k.backlog.blocked(time.Now()) { // its new sessions and resent payloads are no progress
				k.served = k.activity.served()
			}
			k.silent = k.silent || errors.Is(reason, alive.ErrSilent)
		}
	})
	if reason != nil {
		m.cfg.Log.Warn("closing a device's connections", "volume_id", r.Volume, "device", r.path(), "server", r.Server, "reason", reason)
		reason = errors.Join(reason, m.destroy(r.Sockets))
		m.deadSockets.touch(r.Index)
	} else if inquire {
		m.inquire(r)
	}
	return reason
}

// judge applies the rule to a device. inFlight is the number of requests that sysfs shows.
func (m *Manager) judge(k *memory, server string, sockets []SocketInfo, inFlight int) (inquire bool, reason error) {
	a, now := &k.activity, time.Now()
	received, err := a.update(sockets, now)
	if received {
		k.served = now
		m.servers.Heard(server)
	} else if a.drained.Equal(now) {
		m.servers.Drained(server)
	}
	if inFlight == 0 && !a.owed {
		if a.replied = now; now.Sub(a.used) >= flushWatch {
			a.heard = now
			return false, nil
		}
	}
	unanswered := max(now.Sub(a.replied), k.backlog.held(now))
	switch {
	case err != nil:
		return false, err
	case m.servers.Dead(server, a.heard):
		return false, alive.ErrSilent
	case unanswered < inquireAfter:
		return false, nil
	case k.route.outdated:
		return false, alive.ErrReplaced
	case k.route.inquiring || now.Before(a.inquire):
		return false, nil
	}
	if a.inquire = now.Add(inquireOften); unanswered > inquireLimit {
		a.inquire = now.Add(inquireRare)
	}
	k.route.inquiring = true
	return true, nil
}

// inquire asks the metadata service for a device's primary, in the background.
func (m *Manager) inquire(r *record) {
	device := *r
	m.running.Go(func() {
		ctx, cancel := context.WithTimeout(m.life, inquiryTimeout)
		defer cancel()
		a, err := m.attachment(ctx, device.Volume)
		m.conditions.told(&device, a, err)
	})
}

// told records a metadata answer about a device's primary, before the record learns of it.
func (c *conditions) told(r *record, a Attachment, err error) {
	c.with(r.Backend(), func(k *memory) {
		k.backlog.explain(a, err, time.Now())
		if !k.follows(r) {
			return
		}
		opening := k.route.opening
		k.route.inquiring, k.route.opening = false, false
		switch {
		case r.verdict(a, err) != "": // the reconnect finds out the rest
			k.route.outdated = true
		case err != nil || len(a.Addresses) == 0:
		// A later answer could name the successor of the session's primary.
		case k.route.primary == "" && (opening || a.Addresses[0] == r.Server || slices.Index(r.Addresses, a.Addresses[0]) == 0):
			k.route.primary = a.Addresses[0]
		case k.route.primary != a.Addresses[0]:
			k.route.outdated = true
		}
	})
}

// opened starts observing a device's new session.
func (m *Manager) opened(r *record) {
	m.conditions.with(r.Backend(), func(k *memory) {
		k.silent, k.down = false, time.Time{}
		k.route.opening = k.follows(r) && r.Indirect
	})
	if r.Indirect || m.conditions.blocked(r) {
		m.inquire(r)
	}
	m.deadSockets.touch(r.Index)
}

const (
	answerPoll = 20 * time.Millisecond
	// oneSocketTime is how long answers waits for the other sockets after a reply on one.
	oneSocketTime = time.Second
)

// errUnanswered means that the caller stopped waiting for a server that is alive.
var errUnanswered = fmt.Errorf("%w: the server runs but has not answered yet", block.ErrUnavailable)

// answers waits for a reply on each socket, sending probe reads as needed. It waits for a slow server
// until ctx ends.
func (m *Manager) answers(ctx context.Context, r *record) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var probed chan error
	var h stallDetector
	before, began := m.sockets(r), time.Now()
	poll := time.Tick(answerPoll)
	for {
		n, err := m.cfg.Kernel.Node(r.Index)
		if err == nil {
			err = m.observe(r)
		}
		if err != nil {
			return err
		}
		now := m.sockets(r)
		heard := progress(before, now)
		unread := slices.ContainsFunc(now, func(s SocketInfo) bool { return s.Untaken > 0 })
		switch {
		case !established(now):
			return fmt.Errorf("%w: the connections of %s are closed", block.ErrUnavailable, r.path())
		case h.receiverStalled(now):
			return errors.Join(errUnread, m.endSockets(ctx, r))
		case heard >= min(n.Queues, len(now)):
			return nil
		case heard > 0 && !unread && time.Since(began) > oneSocketTime:
			return nil // an error reply also proves that the server responds
		case probed == nil && (n.InFlight == 0 || heard > 0):
			// The condition keeps unanswered probes from accumulating.
			probed = make(chan error, 1)
			m.running.Go(func() { probed <- m.cfg.Kernel.Poke(ctx, r.Index, n.Size) })
		}
		select {
		case err := <-probed:
			if err == nil || errors.Is(err, block.ErrUnsupported) {
				return nil
			}
			if ctx.Err() == nil {
				return err
			}
		case <-poll:
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return fmt.Errorf("%s: %w", r.path(), errUnanswered)
		}
	}
}

// sockets returns the state of the device's sockets. A missing socket counts as not established.
// Untaken omits bytes that the driver may be unable to read yet.
func (m *Manager) sockets(r *record) []SocketInfo {
	all := make([]SocketInfo, len(r.Sockets))
	for i, id := range r.Sockets {
		if s, err := m.cfg.Kernel.Socket(id); err == nil {
			if r.mayAwaitRecord(i, s) {
				s.Untaken = 0
			}
			all[i] = s
		}
	}
	return all
}

// established reports whether there are sockets, and all of them are alive.
func established(all []SocketInfo) bool {
	return len(all) > 0 && !slices.ContainsFunc(all, func(s SocketInfo) bool { return !s.Established })
}

// progress counts the sockets that the driver has read from between two samples.
func progress(before, now []SocketInfo) (n int) {
	for i := range now {
		if now[i].Taken > before[i].Taken {
			n++
		}
	}
	return n
}
