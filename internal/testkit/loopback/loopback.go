// Package loopback gives tests addresses that stay theirs while nothing listens on them.
//
// The kernel soon gives the port of a closed listener on "127.0.0.1:0" to another listener. A client
// that still dials it then reaches the server of another test.
package loopback

import (
	"fmt"
	"net"
	"testing"

	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// Address reserves an address until the process exits. It refuses connections unless the test
// listens on it.
func Address(t testing.TB) string {
	t.Helper()
	ports, err := daemon.FreePorts(1)
	testkit.Check(t, err)
	return fmt.Sprint("127.0.0.1:", ports[0])
}

// Listen listens on a new Address, for a server that stops before its clients do.
func Listen(t testing.TB) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", Address(t))
	testkit.Check(t, err)
	return l
}
