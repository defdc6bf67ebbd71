package rig

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
)

// Follow opens an attached volume as a kernel device does. The client survives failovers and
// restarts of the current Servers. It fails if the cluster loses unflushed data, or when another
// Follow opens the same attachment.
func (c *Cluster) Follow(t testing.TB, u cluster.URIs) *client.Client {
	t.Helper()
	export := fmt.Sprintf("%s/%d/%d", u.Export(), c.cacheEpoch(t, u.VolumeID()), time.Now().UnixMilli())
	conn, err := client.Follow(t.Context(), c.Targets(export), client.Config{Connections: 2, RetryTimeout: timeout})
	testkit.Check(t, err)
	t.Cleanup(conn.Abort)
	return conn
}

// Targets returns the address of an export on each server.
func (c *Cluster) Targets(export string) (all []client.Target) {
	for _, s := range c.Servers {
		target := client.Target{Network: "tcp", Address: fmt.Sprintf("%s:%d", s.Host(), s.Ports.NBD), Export: export}
		if s.TLS {
			target.TLS = s.Credentials()
		}
		all = append(all, target)
	}
	return all
}

// Dial opens one plain connection to a volume through a server's UNIX socket. It does not reconnect.
func Dial(t testing.TB, s *cluster.Server, u cluster.URIs) *client.Client {
	t.Helper()
	conn, err := client.Dial(t.Context(), client.Target{Network: "unix", Address: s.Socket, Export: u.Export()}, client.Config{})
	testkit.Check(t, err)
	t.Cleanup(conn.Abort)
	return conn
}
