package scenario

import (
	"net"
	"syscall"

	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/test/vm/lab"
)

// smallControlSegments: the metadata and Raft ports use segments that pass any switch, so that they
// can report an MTU mismatch. Before Linux 6.17, a Multipath TCP listener refuses that limit.
func smallControlSegments(t *lab.T) {
	t.Net().JumboFrames()
	s := t.Server(lab.Everywhere()...)
	for port, small := range map[string]bool{"7400": true, "7401": true, "10809": false} {
		c, err := net.Dial("tcp", net.JoinHostPort(s.Addr, port))
		t.Check(err, "connecting to port %s", port)
		var size int
		t.Check(socket.Control(c.(*net.TCPConn), func(fd int) (err error) {
			size, err = syscall.GetsockoptInt(fd, syscall.IPPROTO_TCP, syscall.TCP_MAXSEG)
			return err
		}), "reading the segment size")
		if small != (size < 1500) {
			t.Errorf("port %s has negotiated segments of %d bytes", port, size)
		}
		t.Check(c.Close(), "closing the connection")
	}
}
