// Package mtu keeps TCP connections working on a path that silently drops large packets.
package mtu

import (
	"cmp"
	"log/slog"
	"net"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/socket"
)

// smallSegment fits, with all headers, into the 1,280 bytes that every IPv6 link and every usual
// tunnel carries.
const smallSegment = 1200

// Small is a net.Dialer.Control that makes both ends of the connection send only small packets.
func Small(_, _ string, raw syscall.RawConn) error {
	var set error
	err := raw.Control(func(fd uintptr) { set = limitSegments(int(fd)) })
	return cmp.Or(err, set)
}

// Limit does the same for the connections that a listener of socket.Listen accepts from now on. If
// the kernel refuses, Limit logs that, and the listener works as before.
func Limit(l net.Listener, log *slog.Logger) {
	if err := socket.Control(l.(*net.TCPListener), limitSegments); err != nil {
		log.Warn("cannot limit the segment size; an MTU mismatch would block this port", "address", l.Addr().String(), "err", err)
	}
}

func limitSegments(fd int) error {
	return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_MAXSEG, smallSegment)
}

// Of returns the MTU that the kernel assumes for a TCP connection's path, or 0 if it is unknown.
func Of(conn net.Conn) (mtu int) {
	_ = socket.Control(conn.(*net.TCPConn), func(fd int) error {
		info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
		if err == nil {
			mtu = int(info.Pmtu)
		}
		return err
	})
	return mtu
}
