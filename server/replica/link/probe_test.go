package link

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// probedServer stands for a path and the server behind it. It answers a greeting, as briefly as a
// released server does, unless drops says that it is lost.
func probedServer(t *testing.T, drops func(smallPackets, padded bool) bool) string {
	ln := testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { ln.Close() })
	serve := func(conn *net.TCPConn) {
		defer conn.Close()
		var segment int
		testkit.Must(conn.SyscallConn()).Control(func(fd uintptr) { segment, _ = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_MAXSEG) })
		if g, err := receive(conn); err == nil && !drops(segment <= 1240, len(g.payload) > 9000) {
			answer(conn, errEnded)
		}
		io.Copy(io.Discard, conn)
	}
	go func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			go serve(conn.(*net.TCPConn))
		}
	}()
	return ln.Addr().String()
}

func TestProbeTellsAnMTUMismatchFromASlowPath(t *testing.T) {
	for name, c := range map[string]struct {
		drops           func(smallPackets, padded bool) bool
		fails, mismatch bool
	}{
		"a sound path":                      {func(_, _ bool) bool { return false }, false, false},
		"large packets are lost":            {func(small, padded bool) bool { return !small && padded }, true, true},
		"so are those of a TLS handshake":   {func(small, _ bool) bool { return !small }, true, true},
		"too slow for padding in any form":  {func(_, padded bool) bool { return padded }, false, false},
		"the server answers nothing at all": {func(_, _ bool) bool { return true }, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			defer cancel()
			err := new(Dialer).Probe(ctx, probedServer(t, c.drops))
			found, mismatch := errors.AsType[*MTUError](err)
			if (err != nil) != c.fails || mismatch != c.mismatch || mismatch && found.MTU == 0 {
				t.Errorf("got %v", err)
			}
		})
	}
}

func TestLargeGreetingGetsALargeRefusal(t *testing.T) {
	conn := testkit.Must(net.Dial("tcp", listen(t, server(t, nil)))) // opening a replica would panic
	defer conn.Close()
	testkit.Check(t, greeting{newest: version, oldest: version, payload: padding}.send(conn))
	if g := testkit.Must(receive(conn)); g.status == 0 || len(g.payload) <= 9000 {
		t.Errorf("the answer has status %d and %d bytes", g.status, len(g.payload))
	}
}
