package relay_test

import (
	"bytes"
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/pojntfx/go-nbd/pkg/protocol"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// A connection's memory holds two requests of this size in each direction.
const large = block.MaxPayload / 2

// sendUnreadReads connects a patient client, and sends one read more than the relay has memory for.
func (r trio) sendUnreadReads(t *testing.T) net.Conn {
	r.old.term.Store(term(5, 4))
	r.next.term.Store(term(6, 5))
	conn, err := net.Dial("tcp", r.own.address)
	testkit.Check(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	_, _, err = client.Negotiate(t.Context(), conn, client.Target{Export: name + "/1/7", Patient: true}, false, nil)
	testkit.Check(t, errors.Join(err, conn.SetDeadline(time.Now().Add(30*time.Second))))
	for cookie := range uint64(3) {
		_, err = conn.Write(wire.Request{Command: protocol.TRANSMISSION_TYPE_REQUEST_READ, Cookie: 1 + cookie, Length: large}.Append(nil))
		testkit.Check(t, err)
	}
	return conn
}

func sendWrite(t *testing.T, conn net.Conn, content byte, length int) {
	t.Helper()
	header := wire.Request{Command: protocol.TRANSMISSION_TYPE_REQUEST_WRITE, Cookie: 100 + uint64(content), Length: uint32(length)}
	_, err := conn.Write(append(header.Append(nil), bytes.Repeat([]byte{content}, length)...))
	testkit.Check(t, err)
}

// A kernel device may read no reply while it is blocked sending.
func TestClientThatReadsOnlyAfterSending(t *testing.T) {
	const writes = 4
	r := newTrio(t)
	conn := r.sendUnreadReads(t)
	for i := range byte(writes) {
		sendWrite(t, conn, i+1, large)
	}
	_, err := io.CopyN(io.Discard, conn, 3*large+(3+writes)*wire.SimpleReplySize)
	testkit.Check(t, err)
	r.old.holds(t, writes)
}

func TestWriteWithoutItsPayloadFollowsNoHandover(t *testing.T) {
	r := newTrio(t)
	r.old.volume.Hold = func(w *block.Request) bool { return w.Op == block.OpWrite && r.old.parked.Add(1) > 0 }
	conn := r.sendUnreadReads(t)
	sendWrite(t, conn, 1, 1<<20)
	testkit.Eventually(t, 30*time.Second, "the relay has freed the payload", func() bool {
		return r.old.parked.Load() == 1 && r.own.Stats().PayloadBytes == 0
	})
	r.grant(r.next)
	r.old.volume.Move()
	if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the connection stays open")
	}
	r.next.holds(t, 0)
}
