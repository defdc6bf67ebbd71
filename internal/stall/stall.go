// Package stall measures whether a peer or a disk makes progress, so that an observer can tell a slow
// one from a dead one. Each observer has its own evidence and its own limits.
package stall

import (
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Tick is the interval at which an observer looks for progress while it waits.
const Tick = 250 * time.Millisecond

// Timer measures for how long nothing has progressed. It adds up ticks instead of reading a clock, so
// an observer that was itself suspended does not blame its peer. The zero value has just seen progress.
type Timer struct {
	elapsed time.Duration
	count   uint64 // at the latest call of Follow
}

// Observe records one tick.
func (t *Timer) Observe(progressed bool) {
	if t.elapsed += Tick; progressed {
		t.Reset()
	}
}

// Follow records one tick, in which a change of count is progress.
func (t *Timer) Follow(count uint64) {
	t.Observe(count != t.count)
	t.count = count
}

// Reset starts the measurement again.
func (t *Timer) Reset() { t.elapsed = 0 }

// Elapsed returns the length of the ticks since the last progress.
func (t *Timer) Elapsed() time.Duration { return t.elapsed }

// Sample is the state of a TCP socket's sending side at one moment. It tells a full network path from
// a dead one. An acknowledgement proves only that the peer's kernel runs: a frozen process acknowledges
// until its receive buffer is full. The zero value is the Sample of an idle socket.
type Sample struct {
	Acked uint64 // bytes that the peer has acknowledged since the socket was opened
	// Backlog means that bytes wait for the path or the peer, or that lost ones are being resent.
	Backlog bool
	// WaitsForPath means that there is a backlog although the peer has room for it.
	WaitsForPath bool
	// LosesPackets means that repeated retransmissions are unacknowledged. That happens on a dead
	// path, on one that drops large packets, and sometimes on a full one.
	LosesPackets bool
}

// SampleOf samples a connection. It returns the zero Sample if conn is closed or not a TCP socket.
func SampleOf(conn net.Conn) (s Sample) {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return s
	}
	if raw, err := socket.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { // fails only if the socket is closed
			if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
				s = Sample{
					Acked:        info.Bytes_acked,
					Backlog:      info.Notsent_bytes > 0 || info.Lost > 0 || info.Retrans > 0,
					LosesPackets: info.Retransmits >= 2,
				}
				s.WaitsForPath = s.Backlog && info.Snd_wnd > 0
			}
		})
	}
	return s
}

// MovedSince reports whether the peer has acknowledged part of a backlog since an earlier sample.
// Bytes that left at once, such as a ping, are no progress.
func (s Sample) MovedSince(before Sample) bool { return before.Backlog && s.Acked > before.Acked }
