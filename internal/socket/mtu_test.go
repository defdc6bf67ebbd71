package socket

import (
	"bytes"
	"log/slog"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/namespace"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func option(t *testing.T, conn any, level, name int) (value int) {
	t.Helper()
	testkit.Check(t, Control(conn.(syscall.Conn), func(fd int) (err error) {
		value, err = unix.GetsockoptInt(fd, level, name)
		return err
	}))
	return value
}

func TestBothEndsSendSmallSegments(t *testing.T) {
	l := testkit.Must(Listen("127.0.0.1:0"))
	defer l.Close()
	LimitPackets(l, slog.New(slog.NewTextHandler(t.Output(), nil)))
	dialed := testkit.Must(net.Dial("tcp", l.Addr().String()))
	defer dialed.Close()
	accepted := testkit.Must(l.Accept())
	defer accepted.Close()
	for end, conn := range map[string]net.Conn{"client": dialed, "server": accepted} {
		if size := option(t, conn, unix.IPPROTO_TCP, unix.TCP_MAXSEG); size > smallSegment {
			t.Errorf("the %s sends segments of %d bytes", end, size)
		}
	}
}

// Before Linux 6.17, a Multipath TCP socket refuses the limit. A new network namespace has that protocol
// enabled, whatever the host has.
func TestListenerIsPlainTCP(t *testing.T) {
	check := func() error {
		l, err := Listen("127.0.0.1:0")
		if err != nil {
			return err
		}
		if protocol := option(t, l, unix.SOL_SOCKET, unix.SO_PROTOCOL); protocol != unix.IPPROTO_TCP {
			t.Errorf("the listener has protocol %d", protocol)
		}
		return l.Close()
	}
	testkit.Check(t, check())
	if os.Geteuid() == 0 {
		testkit.Check(t, namespace.Do("net", func() error { return unix.Unshare(unix.CLONE_NEWNET) }, check))
	}
}

func TestRefusalIsLogged(t *testing.T) {
	l := testkit.Must(Listen("127.0.0.1:0"))
	testkit.Check(t, l.Close())
	var log bytes.Buffer
	if LimitPackets(l, slog.New(slog.NewTextHandler(&log, nil))); !strings.Contains(log.String(), "MTU mismatch") {
		t.Errorf("the log has %q", log.String())
	}
}
