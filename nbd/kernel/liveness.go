package kernel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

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
