package consensus

import (
	"errors"
	"log/slog"
	"net"
	"syscall"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// A dial succeeds as soon as a starting server listens, and does not delay shutdown.
func TestDialWaitsForServer(t *testing.T) {
	own, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	s := newStream(own, own.Addr(), block.ClusterID{UUID: block.UUID{1}}, nil, slog.New(slog.DiscardHandler))
	defer s.Close()
	address := freePort(t)
	type dialled struct {
		net.Conn
		error
	}
	dial := func() <-chan dialled {
		done := make(chan dialled, 1)
		go func() {
			conn, err := s.Dial(hraft.ServerAddress(address), time.Minute)
			done <- dialled{conn, err}
		}()
		return done
	}
	done := dial()
	select { // what was refused at once would be here
	case d := <-done:
		t.Fatalf("nobody listens: %v", d.error)
	case <-time.After(2 * redialEvery):
	}
	other, err := net.Listen("tcp", address)
	testkit.Check(t, err)
	d := <-done
	if d.error != nil {
		t.Fatal(d.error)
	}
	testkit.Check(t, errors.Join(d.Close(), other.Close()))
	done = dial()
	s.leave()
	if d := <-done; !errors.Is(d.error, syscall.ECONNREFUSED) {
		t.Errorf("after the end: %v", d.error)
	}
}
