package cluster_test

import (
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// pathRoles are the three servers of a volume with a plain client.
type pathRoles struct{ entry, primary, third *cluster.Server }

// behindRelay starts a cluster whose volume "v" is pinned to one server, and is written through
// another. roles gets the Raft leader first.
func behindRelay(t *testing.T, roles func(leader, a, b *cluster.Server) pathRoles, flags ...string) (*rig.Cluster, pathRoles, *rig.Writer) {
	c := rig.Start(t, rig.Spec{TLS: true, Namespaces: true})
	c.AwaitVoters(t)
	leader, _ := statusAt(t, c.Servers[0])
	at := slices.IndexFunc(c.Servers, func(s *cluster.Server) bool { return s.Node == leader })
	r := roles(c.Servers[at], c.Servers[(at+1)%3], c.Servers[(at+2)%3])
	uris := volume(t, r.entry, "v", "16MiB", append(flags, "--replicas", "3")...)
	conn := testkit.Must((&loadedVolume{uris: uris}).dial(t, r.entry))
	t.Cleanup(conn.Abort)
	w := rig.StartWriter(t, conn, rig.Load{Offsets: rig.Scatter(0, 16*mib, 16), Rate: 20, Durable: true, ReadBack: true})
	w.Await(t, 16)
	c.AwaitInSync(t, "v", 3)
	testkit.Succeeds(t, time.Minute, func() error {
		_, err := r.entry.CLI(t.Context(), "volume", "move", "v", "--to", r.primary.Node)
		return err
	})
	w.Await(t, 2)
	return c, r, w
}

func thirdLeads(leader, a, b *cluster.Server) pathRoles { return pathRoles{a, b, leader} }

func TestCutPathBesideTheLeader(t *testing.T) { cutOnePath(t, thirdLeads) }

// The client's server then reaches the metadata service only through the third one.
func TestCutPathToALeadingPrimary(t *testing.T) {
	cutOnePath(t, func(leader, a, b *cluster.Server) pathRoles { return pathRoles{a, leader, b} })
}

// cutOnePath parts the client's server from the primary. Both still reach the third server, which must
// take the volume, keep it, and keep all three replicas in sync.
func cutOnePath(t *testing.T, roles func(leader, a, b *cluster.Server) pathRoles) {
	t.Parallel()
	if !ownNetwork(t) {
		return
	}
	c, r, w := behindRelay(t, roles)
	testkit.Check(t, r.entry.In.CutPath(r.primary.In))
	w.Await(t, 3)
	c.AwaitInSync(t, "v", 3)
	moved := show(t, r.third, "v").Primary.Generation
	w.Await(t, 300) // at least 15 s, so the balancer has had its turn
	if p, now := c.Primary(t, "v"), show(t, r.third, "v").Primary.Generation; p != r.third || now != moved {
		t.Errorf("%s serves generation %d, want %s in generation %d\n%s", p.Node, now, r.third.Node, moved, cli(t, r.third, "events"))
	}
	mentions(t, cli(t, r.third, "events"), "which has a client, cannot reach")
	testkit.Check(t, r.entry.In.HealPath(r.primary.In))
	w.Stop(t)
}

// A firewall lets the client's server reach no other NBD port, so only that server can serve. The
// volume has a rate limit, which explains other waits.
func TestCutPathsToAllNBDPorts(t *testing.T) {
	t.Parallel()
	if !ownNetwork(t) {
		return
	}
	c, r, w := behindRelay(t, thirdLeads, "--iops", "1000")
	testkit.Check(t, r.entry.In.CutPorts(r.primary.Ports.NBD, r.third.Ports.NBD))
	w.Await(t, 3)
	if p := c.Primary(t, "v"); p != r.entry {
		t.Errorf("the primary is %s, want %s", p.Node, r.entry.Node)
	}
	c.AwaitInSync(t, "v", 3)
	w.Stop(t)
}
