package nbd

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// linked is one end of a connection as a link; the other end is the peer's.
func linked(t *testing.T) (*link, net.Conn) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", path)
	testkit.Check(t, err)
	defer func() { _ = l.Close() }()
	peer, err := net.Dial("unix", path)
	testkit.Check(t, err)
	ours, err := l.Accept()
	testkit.Check(t, err)
	raw, err := ours.(*net.UnixConn).SyscallConn()
	testkit.Check(t, err)
	lk, err := newLink(raw)
	testkit.Check(t, err)
	_ = ours.Close()
	t.Cleanup(func() { _, _ = lk.Close(), peer.Close() })
	return lk, peer
}

// Bytes that arrive before, while or after the gate opens are noticed, in any order. Progress
// depends on wakeups alone, so one lost event makes the test time out.
func TestGateLosesNoWake(t *testing.T) {
	lk, peer := linked(t)
	_ = lk.SetReadDeadline(time.Now().Add(time.Minute))
	const rounds = 20_000
	go func() {
		for range rounds {
			if _, err := peer.Write([]byte{1, 2, 3}); err != nil {
				return
			}
			var ack [1]byte
			if _, err := peer.Read(ack[:]); err != nil {
				return
			}
		}
	}()
	for round := range rounds {
		got, p := 0, make([]byte, 1)
		err := lk.in.pass(func(fd uintptr) bool {
			for got < 3 {
				n, errno := read(fd, p)
				if errno == unix.EAGAIN {
					return false
				}
				got += n
			}
			return true
		})
		if err != nil {
			t.Fatalf("round %d: %v with %d bytes", round, err, got)
		}
		if _, err := unix.Write(lk.fd, p); err != nil {
			t.Fatal(err)
		}
	}
}

// TestGateDeadline: a deadline ends a wait at once, and a later one lets the gate be passed again.
func TestGateDeadline(t *testing.T) {
	lk, peer := linked(t)
	var p [1]byte
	take := func(fd uintptr) bool { n, _ := read(fd, p[:]); return n == 1 }
	waiting := make(chan error)
	go func() { waiting <- lk.in.pass(take) }()
	_ = lk.SetReadDeadline(past())
	if err := <-waiting; !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("a wait whose time is over: %v", err)
	}
	_ = lk.SetReadDeadline(time.Time{})
	go func() { waiting <- lk.in.pass(take) }()
	if _, err := peer.Write(p[:]); err != nil {
		t.Fatal(err)
	}
	testkit.Check(t, <-waiting)
}

// TestGateOut: a full socket lets a sender wait until the peer takes something.
func TestGateOut(t *testing.T) {
	lk, peer := linked(t)
	p := make([]byte, 64<<10)
	full := 0
	for {
		n, err := unix.Write(lk.fd, p)
		if err != nil {
			break
		}
		full += n
	}
	sent := make(chan error)
	go func() {
		sent <- lk.out.pass(func(fd uintptr) bool { _, err := unix.Write(int(fd), []byte{1}); return err == nil })
	}()
	for taken := 0; taken < full; {
		n, err := peer.Read(p)
		testkit.Check(t, err)
		taken += n
	}
	testkit.Check(t, <-sent)
}
