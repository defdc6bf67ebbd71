package stall_test

import (
	"io"
	"net"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func pair(t *testing.T) (sender, receiver net.Conn) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	defer func() { _ = ln.Close() }()
	sender, err = net.Dial("tcp", ln.Addr().String())
	testkit.Check(t, err)
	receiver, err = ln.Accept()
	testkit.Check(t, err)
	t.Cleanup(func() { _, _ = sender.Close(), receiver.Close() })
	return sender, receiver
}

func TestAPingIsNoProgress(t *testing.T) {
	sender, _ := pair(t)
	before := stall.SampleOf(sender)
	_, err := sender.Write([]byte("ping"))
	testkit.Check(t, err)
	testkit.Eventually(t, 10*time.Second, "the acknowledgement", func() bool { return stall.SampleOf(sender).Acked > before.Acked })
	if stall.SampleOf(sender).MovedSince(before) {
		t.Error("bytes that left at once count as progress")
	}
}

func TestABacklogMovesWhenThePeerReads(t *testing.T) {
	sender, receiver := pair(t)
	go func() { _, _ = sender.Write(make([]byte, 64<<20)) }() // ends when the socket is closed
	var before stall.Sample
	testkit.Eventually(t, 10*time.Second, "a backlog", func() bool {
		before = stall.SampleOf(sender)
		return before.Backlog
	})
	if before.MovedSince(before) {
		t.Error("a backlog that stands still counts as progress")
	}
	_, err := io.CopyN(io.Discard, receiver, 32<<20)
	testkit.Check(t, err)
	if !stall.SampleOf(sender).MovedSince(before) {
		t.Error("32 MiB of a backlog were read, and that is no progress")
	}
}
