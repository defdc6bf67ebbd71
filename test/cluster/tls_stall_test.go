package cluster_test

import (
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// More handshakes stall on each port than a server keeps, from the address of the real clients. The
// first attempt of a new client succeeds, an open session continues, and the server closes the rest.
func TestStalledHandshakesStarveNoClient(t *testing.T) {
	t.Parallel() // it mostly waits for the handshakes to time out

	if !ownNetwork(t) { // for its own ephemeral ports
		return
	}
	system(t, "ip", "link", "set", "lo", "up")
	const stalledPerPort = 2200
	r := startWithVolume(t, "16MiB", rig.Spec{TLS: true})
	s := r.Servers[2]
	established := sessionAt(t, s, r.uris)
	var stalled []net.Conn
	for _, name := range []string{"nbd", "replica", "raft", "metadata"} {
		port := guardedPorts(s)[name]
		for i := range stalledPerPort {
			stalled = append(stalled, stallHandshake(t, s, port, i))
		}
		began := time.Now()
		_, err := socket.Secure(t.Context(), beforeHandshake(t, s, port), asServer{s.Credentials()})
		testkit.Check(t, err)
		t.Logf("%s: a new handshake took %v", name, time.Since(began))

		// A new volume takes a commit, and new metadata, NBD and replica connections.
		fresh := &racks{r.Cluster, volume(t, s, name, "16MiB", "--replicas", "3", "--rack", "r1")}
		testkit.Check(t, sessionAt(t, s, fresh.uris).WriteDurable(page(1), 0))
		fresh.whole(t)
		testkit.Check(t, established.WriteDurable(page(2), 0))
	}
	t.Logf("resident memory: %.0f MiB", metric(t, s, "process_resident_memory_bytes")/mib)
	for _, conn := range slices.Backward(stalled) {
		_ = conn.SetDeadline(time.Now().Add(20 * time.Second)) // before gRPC's keepalive would close it
		if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatalf("%s keeps a stalled connection open", conn.RemoteAddr())
		}
	}
	testkit.Check(t, established.Flush())
}

// stallHandshake returns a connection that stops before, within or, more rarely, after a handshake
// without a certificate.
func stallHandshake(t *testing.T, s *cluster.Server, port, n int) net.Conn {
	if n%2 == 0 {
		return dialPort(t, s, port)
	}
	conn := beforeHandshake(t, s, port)
	unfinished := "\x16\x03\x01\x02\x00\x01" // the start of a ClientHello
	if n%100 == 1 {
		config, err := s.Credentials().ClientTLS()
		testkit.Check(t, err)
		config.Certificates = nil
		conn, err = socket.Upgrade(t.Context(), conn, config)
		testkit.Check(t, err)
		unfinished = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00" // an idle gRPC client
	}
	_, _ = io.WriteString(conn, unfinished) // the server may have refused it already
	return conn
}
