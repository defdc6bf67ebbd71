package kernel

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/nbd/kernel/internal/ktls"
)

// A device outlives every upgrade of its plugin. This file has the rules for the devices and state
// files of releases before 0.5.0; see "Devices of older releases" in DESIGN.md.

const (
	// olderTimeout is the request timeout of a device with several sockets. Every state file has it,
	// because it also limits the wait for the first reply after a reconnect.
	olderTimeout = 3 * time.Second

	receiverStallTime = 500 * time.Millisecond
)

var errUnread = fmt.Errorf("%w: the driver does not read its replies", block.ErrUnavailable)

// olderDefaults returns a record with the values of the fields that older state files lack.
func olderDefaults() *record { return &record{KeyLimit: socket.KeyLimit} }

// patient reports whether the device has no request timeout. The driver allows that only with one
// socket, and a device cannot change its number of sockets.
func (r *record) patient() bool { return r.Connections == 1 }

// unguarded reports whether a device has TLS sockets that signals can break, and should replace them.
func (m *Manager) unguarded(r *record) bool { return r.TLS && !r.Guarded && m.cfg.Kernel.NeedsGuard() }

// stallDetector detects stalled receivers: sockets with data that the driver does not read. Before
// Linux 7.0, a workqueue that cannot create threads quickly enough gives all of a device's
// receivers to one thread, which never reaches the second.
type stallDetector struct {
	taken []uint64
	since []time.Time // since when taken is unchanged despite unread data
}

// receiverStalled reports whether the driver's receiver has been stalled for receiverStallTime.
func (h *stallDetector) receiverStalled(sockets []SocketInfo) (yes bool) {
	if len(sockets) < 2 { // a lone receiver cannot be starved by another, but pauses while a send is blocked
		return false
	}
	if len(h.taken) != len(sockets) {
		h.taken, h.since = make([]uint64, len(sockets)), make([]time.Time, len(sockets))
	}
	now := time.Now()
	for i, s := range sockets {
		if s.Untaken == 0 || s.Taken != h.taken[i] || h.since[i].IsZero() {
			h.taken[i], h.since[i] = s.Taken, now
		}
		yes = yes || now.Sub(h.since[i]) >= receiverStallTime
	}
	return yes
}

// mayAwaitRecord reports whether the unread bytes of socket i may be an incomplete TLS record,
// which stays in the receive queue although the receiver runs. A stalled receiver has read nothing.
func (r *record) mayAwaitRecord(i int, s SocketInfo) bool {
	return i < len(r.Negotiated) && s.Taken > r.Negotiated[i] && s.Untaken < ktls.MaxRecord
}
