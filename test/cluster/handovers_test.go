package cluster_test

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// The metadata service under a series of faults.

// lead waits until all servers are voters. It returns the leader and another server that is not the
// volume's primary.
func (c *tried) lead(t *testing.T) (leader, other *cluster.Server) {
	t.Helper()
	leader = c.leader(t)
	return leader, c.Servers[1+(slices.Index(c.Servers, leader)&1)]
}

// follows waits until a server has applied what another one has now.
func follows(t *testing.T, s, other *cluster.Server) {
	t.Helper()
	index := metric(t, other, "gabion_raft_applied_index")
	took := testkit.Eventually(t, 30*time.Second, s.Node+" catches up by itself", func() bool { return metric(t, s, "gabion_raft_applied_index") >= index })
	t.Logf("%s had caught up after %v", s.Node, took)
}

func (c *tried) cutOff(t *testing.T) {
	leader, other := c.lead(t)
	term := metric(t, leader, "gabion_raft_term")
	testkit.Check(t, other.In.Cut())
	<-time.After(time.Duration(scaled(3, 600)) * time.Second) // many elections long
	cli(t, leader, "volume", "create", "meanwhile", "--size", "1GiB")
	testkit.Check(t, other.In.Heal())
	follows(t, other, leader)
	if now := metric(t, leader, "gabion_raft_term"); now > term+1 { // a busy machine may cost one election
		t.Errorf("term %v became %v", term, now)
	}
	cli(t, leader, "volume", "delete", "meanwhile")
}

// logDisk is where the file system is that a server's metadata is on.
func logDisk(t *testing.T, s *cluster.Server) string {
	t.Helper()
	data, err := filepath.EvalSymlinks(filepath.Join(s.Dir, "data"))
	testkit.Check(t, err)
	return filepath.Dir(data)
}

func (c *tried) hangingLog(t *testing.T) {
	sick, other := c.lead(t)
	r := connect(t, c.Servers[0], c.uris)
	use(t, r)
	disk := logDisk(t, sick)
	thaw := sync.OnceFunc(func() { _ = exec.Command("fsfreeze", "--unfreeze", disk).Run() })
	t.Cleanup(thaw)
	system(t, "fsfreeze", "--freeze", disk)
	took := testkit.Eventually(t, 45*time.Second, "a volume can be created", func() bool {
		_, err := other.CLI(t.Context(), "volume", "create", "meanwhile", "--size", "1GiB", "--timeout", "2s")
		return err == nil
	})
	t.Logf("a volume could be created %v after the log disk of %s hung (goal 15 s)", took, sick.Node)
	use(t, r)
	for range 5 {
		if leader := statusOf(t, other).Leader; leader == sick.Node {
			t.Errorf("%s leads, and can store nothing", leader)
		}
		cli(t, other, "volume", "delete", "meanwhile")
		cli(t, other, "volume", "create", "meanwhile", "--size", "1GiB")
	}
	thaw()
	follows(t, sick, other)
	cli(t, sick, "volume", "delete", "meanwhile")
}

func (c *tried) fullLog(t *testing.T) {
	sick, other := c.lead(t)
	disk := logDisk(t, sick)
	stuff(t, disk)
	for range 20 {
		cli(t, other, "volume", "create", "meanwhile", "--size", "1GiB", "--timeout", "45s")
		cli(t, other, "volume", "delete", "meanwhile")
	}
	testkit.Check(t, exec.Command("rm", ballast(disk)).Run())
	follows(t, sick, other)
}

// allKilled checks that the servers recover without an operator in any restart order, and that
// in-sync replicas are not rebuilt.
func (c *tried) allKilled(t *testing.T) {
	n1, random := c.Servers[0], seeded(t)
	loaded := &racks{c.Cluster, c.volume(t, "loaded", "24MiB", 3)}
	l := newLoad(t, "loaded", loaded.uris, false)
	for round := range scaled(1, 20) {
		loaded.killUnderLoad(t, l, random)
		order := random.Perm(len(c.Servers))
		for _, i := range order {
			testkit.Check(t, c.Servers[i].Launch())
			<-time.After(time.Duration(random.Int64N(int64(scaled(1, 60)) * int64(time.Second))))
		}
		began := time.Now()
		for _, s := range c.Servers {
			testkit.Check(t, s.WaitReady(t.Context()))
		}
		testkit.Check(t, connect(t, n1, l.uris).read(0, make([]byte, 4096)))
		served := time.Since(began)
		c.equal(t, l.uris)
		t.Logf("started as %v: served %v after the last start, all copies count after %v", order, served, time.Since(began))
		l.settle(t, n1, round)
		loaded.identical(t)
		for _, s := range c.Servers[1:] {
			if moved := metric(t, s, "gabion_replica_received_bytes_total", `side="served"`); moved > loadSize/2 {
				t.Errorf("%s was given %v bytes, and was in step", s.Node, moved)
			}
		}
	}
}

// killUnderLoad kills all servers while two connections have requests in flight.
func (r *racks) killUnderLoad(t *testing.T, l *load, random *rand.Rand) {
	over := make(chan error)
	c, own := r.dial(t), rand.New(rand.NewPCG(random.Uint64(), 1))
	go func() {
		_, err := l.stream(c, own, 64, nil)
		over <- err
	}()
	<-time.After(time.Second)
	for _, s := range r.Servers {
		s.Kill()
	}
	if err := <-over; !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("the load ended with %v", err)
	}
}

func (c *tried) move(t *testing.T) {
	n1 := c.Servers[0]
	r := connect(t, n1, c.uris)
	page, back := bytes.Repeat([]byte("before the move "), 256), make([]byte, 4096)
	testkit.Check(t, errors.Join(r.write(8192, page), r.flush()))
	for _, s := range c.Servers {
		s.Kill()
	}
	for i, s := range c.Servers {
		ports, err := daemon.FreePorts(5)
		testkit.Check(t, err)
		s.Ports = cluster.Ports{Metadata: ports[0], Raft: ports[1], Replica: ports[2], NBD: ports[3], HTTP: ports[4]}
		if i > 0 {
			s.Join = n1.MetadataAddress()
		}
	}
	began := time.Now()
	for _, s := range []*cluster.Server{n1, c.Servers[2]} {
		testkit.Check(t, s.Launch())
	}
	for _, s := range []*cluster.Server{n1, c.Servers[2]} {
		testkit.Check(t, s.WaitReady(t.Context()))
	}
	ready(t, c.Servers[1]) // by now there is a leader, which does not know where this one is
	t.Logf("all were ready %v after they had moved (goal 30 s)", time.Since(began))
	u, err := n1.Attach(t.Context(), "v")
	testkit.Check(t, err)
	if !strings.Contains(u.TCP, fmt.Sprintf(":%d/", n1.Ports.NBD)) {
		t.Errorf("clients are sent to %s", u.TCP)
	}
	if err := connect(t, n1, c.uris).read(8192, back); err != nil || !bytes.Equal(back, page) {
		t.Errorf("read %.16q, %v", back, err)
	}
	c.equal(t, c.uris)
	c.lead(t)
}

// misled checks that a server given another cluster's addresses changes neither cluster.
func (c *tried) misled(t *testing.T) {
	n1, n2 := c.Servers[0], c.Servers[1]
	stranger := layout(t, cluster.Options{Node: "y1", Rack: "r1", In: n1.In})
	ready(t, stranger)
	testkit.Check(t, n2.Stop())
	own := n2.Join
	n2.Join = stranger.MetadataAddress()
	// The server already belongs to a cluster: either that cluster finds it, or it is told of the
	// mismatch.
	if err := n2.Start(t.Context()); err != nil {
		mentions(t, err.Error(), "belongs to cluster")
	} else {
		testkit.Check(t, n2.Stop())
	}
	n2.Join = own
	ready(t, n2)
	testkit.Check(t, stranger.Stop())
	stranger.Join = n1.MetadataAddress()
	mentions(t, refused(t, stranger), "bootstrapped cluster", "but --join")
	stranger.Join = ""
	ready(t, stranger)
	if list := cli(t, stranger, "node", "list"); strings.Count(list, "\n") != 2 {
		t.Errorf("the other cluster:\n%s", list)
	}
	if list := cli(t, n1, "node", "list"); strings.Count(list, "\n") != 4 || strings.Contains(list, "y1") {
		t.Errorf("this cluster:\n%s", list)
	}
	testkit.Check(t, stranger.Stop())
}

// renamed checks that a disk is recognised by its identity, so that its replicas need no rebuild.
func (c *tried) renamed(t *testing.T) {
	n1, n3 := c.Servers[0], c.Servers[2]
	use(t, connect(t, n1, c.uris))
	testkit.Check(t, n3.Stop())
	n4 := layout(t, cluster.Options{Node: "n4", Rack: "r3", In: n3.In, Join: n1.MetadataAddress(), Disks: n3.Disks})
	testkit.Eventually(t, time.Minute, "n3 counts as down", func() bool { return strings.Contains(cli(t, n1, "node", "list"), "down") })
	ready(t, n4)
	c.Servers[2] = n4
	c.equal(t, c.uris)
	if moved := metric(t, n4, "gabion_replica_received_bytes_total", `side="served"`); moved > mib {
		t.Errorf("n4 was given %v bytes, and had nearly everything", moved)
	}
	c.identical(t)
	mentions(t, refused(t, n3), n3.Disks[0])
	mentions(t, cli(t, n1, "disk", "list"), "n4")
}
