package stall

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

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
