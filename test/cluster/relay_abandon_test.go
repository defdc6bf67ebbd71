package cluster_test

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// A client's server loses its network with writes unanswered. The client closes its socket, and
// writes the same blocks through another server. Then the network returns.
func TestH98AbandonedWritesNeverLandLater(t *testing.T) {
	t.Parallel() // it mostly waits
	if !ownNetwork(t) {
		return
	}
	r := startWithVolume(t, "24MiB", partitionable())
	testkit.Check(t, connect(t, r.Servers[0], r.uris).write(0, page(1))) // allocates the replicas
	for i, a := range []abandonment{
		{name: "writes in the relay", received: true},
		{name: "writes in the relay, and a new primary", received: true, restart: true},
		{name: "writes in the relay, and the socket stays open", received: true, staysOpen: true},
		{name: "writes in the client's kernel"},
		{name: "writes in the client's kernel, for the primary", atPrimary: true},
	} {
		t.Run(a.name, func(t *testing.T) { a.run(t, r, byte(10*i)) })
	}
}

type abandonment struct {
	name      string
	received  bool // the server has the writes before its network fails
	atPrimary bool // the server is the primary, and only the client's connection is cut
	restart   bool // the primary restarts after the newer writes
	staysOpen bool // as behind a proxy, which acknowledges for a client that has gone
}

const abandonedBlocks = 8

func (a abandonment) run(t *testing.T, r *racks, base byte) {
	r.leader(t)
	r.whole(t)
	primary, own := r.primary(t)
	next := primary
	if a.atPrimary {
		own, next = primary, own
	}
	old, err := openAt("tcp", net.JoinHostPort(own.Host(), fmt.Sprint(own.Ports.NBD)), r.uris)
	testkit.Check(t, err)
	defer old.Close()
	testkit.Check(t, old.write(0, page(base+1)))
	port := fmt.Sprint(old.LocalAddr().(*net.TCPAddr).Port)
	silence := func(verb string) { system(t, "ip", "rule", verb, "ipproto", "tcp", "sport", port, "blackhole") }
	send := func() {
		for i := range int64(abandonedBlocks) {
			testkit.Must(old.send(cmdWrite, 0, i*4096, 4096, page(base+2)))
		}
	}
	if a.received {
		before := failovers(own)
		testkit.Check(t, own.In.CutPorts(primary.Ports.NBD))
		send()
		testkit.Eventually(t, time.Minute, "the relay gives the primary up", func() bool { return failovers(own) > before })
		testkit.Check(t, errors.Join(own.In.Cut(), own.In.HealPorts(primary.Ports.NBD)))
	}
	silence("add")
	if !a.received {
		send()
	}
	if !a.staysOpen {
		testkit.Check(t, old.Close())
	}
	newer, want := connect(t, next, r.uris), bytes.Repeat(page(base+3), abandonedBlocks)
	testkit.Check(t, errors.Join(newer.write(0, want), newer.flush()))
	if a.restart {
		primary.Kill()
		testkit.Check(t, primary.Launch())
	}
	if a.received { // the relay is back before the client's kernel retransmits its FIN
		testkit.Check(t, own.In.Heal())
		testkit.Eventually(t, time.Minute, "the relay turns to its client", func() bool { return sendQueue(t, own, port) != "0" })
	}
	silence("del")
	testkit.Eventually(t, time.Minute, "the server closes the old connection", func() bool { return sendQueue(t, own, port) == "" })
	r.whole(t)
	got := make([]byte, len(want))
	if err := connect(t, next, r.uris).read(0, got); err != nil || !bytes.Equal(got, want) {
		t.Errorf("the blocks hold write %d, want %d: %v", got[0], want[0], err)
	}
}

// sendQueue returns the number of unacknowledged bytes on a server's connection with a client's port,
// or "" if the server has closed the connection.
func sendQueue(t *testing.T, s *cluster.Server, port string) string {
	fields := strings.Fields(system(t, "nsenter", "--net", "--target", fmt.Sprint(s.In.Namespace()),
		"ss", "-Htn", "state", "established", "state", "close-wait", "dport", "=", ":"+port, "and", "sport", "=", fmt.Sprint(":", s.Ports.NBD)))
	if len(fields) == 0 {
		return ""
	}
	return fields[2]
}
