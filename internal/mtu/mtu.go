// Package mtu keeps TCP connections working on a path that silently drops large packets.
package mtu

import (
	"cmp"
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// smallSegment fits, with all headers, into the 1,280 bytes that every IPv6 link and every usual
// tunnel carries.
const smallSegment = 1200

// Small is a net.Dialer.Control that makes both ends of the connection send only small packets.
func Small(_, _ string, socket syscall.RawConn) error {
	var set error
	err := socket.Control(func(fd uintptr) { set = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_MAXSEG, smallSegment) })
	return cmp.Or(err, set)
}

// Limit does the same for the connections that a TCP listener accepts from now on. A socket that
// lacks the option works as before.
func Limit(l net.Listener) {
	if socket := rawOf(l.(*net.TCPListener)); socket != nil {
		_ = Small("", "", socket)
	}
}

// Of returns the MTU that the kernel assumes for a TCP connection's path, or 0 if it is unknown.
func Of(conn net.Conn) (mtu int) {
	if socket := rawOf(conn.(*net.TCPConn)); socket != nil {
		_ = socket.Control(func(fd uintptr) {
			if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
				mtu = int(info.Pmtu)
			}
		})
	}
	return mtu
}

func rawOf(c syscall.Conn) syscall.RawConn {
	socket, _ := c.SyscallConn() // nil after an error
	return socket
}
