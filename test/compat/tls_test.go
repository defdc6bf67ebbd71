package compat

import (
	"fmt"
	"strings"
	"testing"

	nbd "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/client"
)

// A released --insecure cluster is upgraded and switched to required TLS under load. The clients
// never reconnect, so a restart or a dropped connection during the switch fails the test.
func TestSwitchToTLS(t *testing.T) {
	t.Parallel()
	eachRelease(t, func(t *testing.T, released *build) {
		c, random := newCluster(t, released, "--extent-size", fmt.Sprint(extentSize)), seeded(t)
		n1, n2, n3 := c.servers[0], c.servers[1], c.servers[2]
		local, plain, secured := c.create(t, "local"), c.create(t, "plain"), c.create(t, "secured")
		volumes := []*volume{local, plain, secured}
		for _, v := range volumes {
			v.write(t, n2, random, 2*groupSize)
		}

		upgrading := secured.startLoad(t, secured.follow(t, n1, n2, n3), random)
		c.upgrade(t, n1)
		c.upgrade(t, n2)
		c.refused(t, current, "upgrade", "tls", "enable")
		c.upgrade(t, n3)
		c.waitCurrentLevel(t)
		for _, v := range volumes {
			v.move(t, n2) // so that n1 and n3 relay
		}

		loads := []*load{local.startLoad(t, open(t, nbd.Target{Network: "unix", Address: n1.Socket, Export: local.uris.Export()}), random)}
		legacy := plain.startLoad(t, plain.dial(t, n3), random)
		legacy.progress(t)
		c.run(t, "tls", "enable")
		check(t, c.try(t, "status"))
		upgrading.stop(t)
		loads = append(loads, secured.startLoad(t, secured.dialTLS(t), random))

		check(t, c.api.Close())
		c.refused(t, current, "repeat the command", "tls", "require", "--timeout", "3s")
		c.run(t, "tls", "set", "--plain-nbd")
		c.run(t, "tls", "require")
		c.refused(t, released, "requires TLS", "status")
		legacy.stop(t)
		c.run(t, "tls", "set", "--plain-nbd=false")
		if _, err := nbd.Dial(bounded(t), target(n3, plain.uris.Export()), nbd.Config{}); !strings.Contains(fmt.Sprint(err), "TLS") {
			t.Errorf("a plain NBD client got %v, want a demand for TLS", err)
		}
		for _, l := range loads {
			l.stop(t)
		}

		c.run(t, "tls", "allow-plain") // verify uses the released CLI
		var err error
		c.api, err = client.Dial(c.addresses())
		check(t, err)
		for _, v := range volumes {
			v.verify(t)
		}
	})
}

// run runs a command of the current CLI, and returns its output.
func (c *testCluster) run(t *testing.T, args ...string) string {
	t.Helper()
	out, err := c.cliOf(t, current).CLI(bounded(t), append(args, "--timeout", timeout.String())...)
	check(t, err)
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
	check(t, err)
	return open(t, to)
}
