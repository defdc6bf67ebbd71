package socket

import (
	"bytes"
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// pair is a Conn and its peer.
func pair(t *testing.T) (*Conn, net.Conn) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	defer func() { _ = ln.Close() }()
	peer, err := net.Dial("tcp", ln.Addr().String())
	testkit.Check(t, err)
	accepted, err := ln.Accept()
	testkit.Check(t, err)
	c, err := NewConn(accepted.(*net.TCPConn))
	testkit.Check(t, err)
	t.Cleanup(func() { _, _ = c.Close(), peer.Close() })
	return c, peer
}

// Data passed to TryWrite and then Write arrives once and in order, however much the socket
// accepted at first.
func TestTryWriteAndWrite(t *testing.T) {
	c, peer := pair(t)
	sent := bytes.Repeat([]byte("gabion"), 4<<20) // more than the sockets take
	n := c.TryWrite(sent)
	if n == 0 || n == len(sent) {
		t.Fatalf("%d of %d bytes were taken at once", n, len(sent))
	}
	written := make(chan error, 1)
	go func() {
		_, err := c.Write(sent[n:])
		written <- errors.Join(err, c.CloseWrite())
	}()
	got, err := io.ReadAll(peer)
	testkit.Check(t, err)
	testkit.Check(t, <-written)
	if !bytes.Equal(got, sent) {
		t.Errorf("%d bytes came of %d, or others", len(got), len(sent))
	}
}

// Read returns the available bytes, honours its deadline, and distinguishes EOF from an error.
func TestRead(t *testing.T) {
	c, peer := pair(t)
	p := make([]byte, 100)
	testkit.Check(t, c.SetReadDeadline(time.Now().Add(time.Millisecond)))
	if _, err := c.Read(p); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("after the deadline: %v", err)
	}
	testkit.Check(t, c.SetReadDeadline(time.Time{}))
	_, err := peer.Write([]byte("gabion"))
	testkit.Check(t, err)
	if n, err := c.Read(p); err != nil || string(p[:n]) != "gabion" {
		t.Errorf("read %q, %v", p[:n], err)
	}
	testkit.Check(t, peer.Close())
	if n, err := c.Read(p); n != 0 || !errors.Is(err, io.EOF) {
		t.Errorf("at the end: %d bytes, %v", n, err)
	}
	testkit.Check(t, c.Close())
	if _, err := c.Read(p); !errors.Is(err, net.ErrClosed) {
		t.Errorf("closed: %v", err)
	}
}
