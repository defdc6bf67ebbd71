package compat

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	nbd "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A cluster of a release without TLS is upgraded and switched to required TLS under load. The clients
// never reconnect, so a restart or a dropped connection during the switch fails the test.
func TestSwitchToTLS(t *testing.T) {
	inParallel(t, releases[:1], func(t *testing.T, released *build) {
		c, random := newCluster(t, released, "--extent-size", fmt.Sprint(extentSize)), seeded(t)
		n1, n2, n3 := c.servers[0], c.servers[1], c.servers[2]
		local, plain, secured := c.create(t, "local"), c.create(t, "plain"), c.create(t, "secured")
		volumes := []*volume{local, plain, secured}
		for _, v := range volumes {
			v.write(t, n2, random, 2*groupSize)
		}

		c.stopAndUpgrade(t)
		plainSession := secured.startLoad(t, secured.follow(t, n1, n2, n3), random)
		for _, v := range volumes {
			v.move(t, n2) // so that n1 and n3 relay
		}

		loads := []*load{local.startLoad(t, open(t, nbd.Target{Network: "unix", Address: n1.Socket, Export: local.uris.Export()}), random)}
		legacy := plain.startLoad(t, plain.dial(t, n3), random)
		legacy.progress(t)
		c.run(t, "tls", "enable")
		plainSession.stop(t)
		loads = append(loads, secured.startLoad(t, secured.dialTLS(t), random))

		testkit.Check(t, c.api.Close())
		c.refused(t, current, "repeat the command", "tls", "require", "--timeout", "3s")
		c.run(t, "tls", "set", "--plain-nbd")
		c.run(t, "tls", "require")
		legacy.stop(t)
		c.run(t, "tls", "set", "--plain-nbd=false")
		if _, err := nbd.Dial(bounded(t), target(n3, plain.uris.Export()), nbd.Config{}); !strings.Contains(fmt.Sprint(err), "TLS") {
			t.Errorf("a plain NBD client got %v, want a demand for TLS", err)
		}
		for _, l := range loads {
			l.stop(t)
		}

		c.run(t, "tls", "allow-plain") // verify uses a client without credentials
		var err error
		c.api, err = client.Dial(c.addresses())
		testkit.Check(t, err)
		for _, v := range volumes {
			v.verify(t)
		}
	})
}

// The keys, certificates and TLS mode of a release survive its upgrade. Servers of the newest release
// and upgraded ones accept each other. The start guard recognises an old release through TLS.
func TestUpgradeWithTLS(t *testing.T) {
	inParallel(t, releases[1:], func(t *testing.T, released *build) {
		servers := rig.Start(t, rig.Spec{Binary: released.binary.get(t), TLS: true}).Servers
		first := servers[0]
		uris, err := first.Volume(bounded(t), "db", "16MiB", "--replicas", "3")
		testkit.Check(t, err)
		want, got := make([]byte, blockSize), make([]byte, blockSize)
		steps := slices.Collect(slices.Chunk(servers, 1))
		if released != newest {
			waitForNodes(t, servers)
			requireRefusedUpgrade(t, first, `node "n2"`)
			steps = [][]*cluster.Server{servers}
		}
		for _, together := range steps {
			s := together[0]
			conn := open(t, nbd.Target{Network: "unix", Address: s.Socket, Export: uris.Export()})
			copy(want, s.Node)
			testkit.Check(t, errors.Join(conn.WriteDurable(want, 0), conn.Close()))
			waitForNodes(t, servers)
			stopAll(t, together)
			for _, s := range together {
				s.Binary = current.binary.get(t)
				testkit.Check(t, s.Launch())
			}
			for _, s := range together {
				testkit.Check(t, s.WaitReady(t.Context()))
			}
			waitForNodes(t, servers)
			conn = open(t, nbd.Target{Network: "unix", Address: s.Socket, Export: uris.Export()})
			if _, err := conn.ReadAt(got, 0); errors.Join(err, conn.Close()) != nil || !bytes.Equal(got, want) {
				t.Fatalf("after the upgrade of %s the volume has %q: %v", s.Node, got[:2], err)
			}
		}
		if _, err := nbd.Dial(bounded(t), target(first, uris.Export()), nbd.Config{}); !strings.Contains(fmt.Sprint(err), "TLS") {
			t.Errorf("a plain NBD client got %v, want a demand for TLS", err)
		}
	})
}

// waitForNodes waits until each server's own CLI reports it ready.
func waitForNodes(t *testing.T, servers []*cluster.Server) {
	t.Helper()
	for _, s := range servers {
		testkit.Succeeds(t, timeout, func() error {
			_, err := s.CLI(bounded(t), "node", "ready", s.Node)
			return err
		})
	}
}

// run runs a command of the current CLI, and returns its output.
func (c *testCluster) run(t *testing.T, args ...string) string {
	t.Helper()
	out, err := c.cliOf(t, current).CLI(bounded(t), append(args, "--timeout", timeout.String())...)
	testkit.Check(t, err)
	return out
}

// refused requires a command of a build's CLI to fail for a reason.
func (c *testCluster) refused(t *testing.T, b *build, reason string, args ...string) {
	t.Helper()
	if _, err := c.cliOf(t, b).CLI(bounded(t), args...); !strings.Contains(fmt.Sprint(err), reason) {
		t.Fatalf("gabion %s: got %v, want an error with %q", strings.Join(args, " "), err, reason)
	}
}

// dialTLS connects to the first URI that the current CLI prints.
func (v *volume) dialTLS(t *testing.T) *nbd.Client {
	t.Helper()
	consumer := v.state(t).GetAttachments()[0].GetNode()
	uri, _, _ := strings.Cut(v.cluster.run(t, "attach", v.name, "--node", consumer, "--nbd-credentials", tempDir(t)), "\n")
	to, err := nbd.ParseURI(uri)
	testkit.Check(t, err)
	return open(t, to)
}
