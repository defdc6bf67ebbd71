package cluster_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// testCluster is a four-server cluster: n1 and n2 have a disk each and serve a volume each, v1 and v2; n3
// and n4 have none. Each is in a rack of its own.
type testCluster struct {
	servers map[string]*cluster.Server
	open    map[*cluster.Server]*raw // each to the volume that the server serves
}

// survivesAny is the status text of a fully healthy cluster.
const survivesAny = "3 voters in 3 racks; survives the loss of any one server or rack"

// The lifecycle of a multi-server cluster. Each step starts from the state that the previous one
// left.
func TestClusterOfSeveralServers(t *testing.T) {
	t.Parallel() // it mostly waits for what takes ten seconds: to be trusted with a vote, and to count as dead
	c := &testCluster{servers: map[string]*cluster.Server{}, open: map[*cluster.Server]*raw{}}
	prepared := rig.New(rig.Spec{Flags: []string{"--default-replicas", "1"}})
	for _, disks := range [][]string{nil, nil, {}, {}} {
		s := prepared.Prepare(t, cluster.Options{Disks: disks})
		c.servers[s.Node] = s
	}
	inOrder(t, []step{
		{"three servers become one cell, one of them without disks", c.form},
		{"a volume is served where its grant says", func(step *testing.T) { c.serve(step, t) }},
		{"a copy of a machine whose server runs is refused", c.copied},
		{"a leader that ends hands over", c.handOver},
		{"H79: a leader hangs", c.hang},
		{"B115: the leader dies", c.lead},
		{"H78: the majority is gone", c.loseMajority},
		{"a voter's name with an empty directory is refused", c.forget},
		{"a dead voter is removed and another votes", c.replace},
	})
}

func (c *testCluster) form(t *testing.T) {
	// The start order does not matter: a joining server waits for one that knows the cluster.
	for _, name := range []string{"n3", "n2", "n1"} {
		testkit.Check(t, c.servers[name].Launch())
	}
	for _, name := range []string{"n1", "n2", "n3"} {
		testkit.Check(t, c.servers[name].WaitReady(t.Context()))
	}
	c.becomes(t, "n3", survivesAny)
	ready(t, c.servers["n4"]) // a spare
	mentions(t, cli(t, c.servers["n2"], "status"), "All is well", "4 of 4 up, 2 without disks", "2 of 2 online")
}

// serve opens connections that last for the whole test.
func (c *testCluster) serve(t, whole *testing.T) {
	n1, n2, n3 := c.servers["n1"], c.servers["n2"], c.servers["n3"]
	mentions(t, cliRefuses(t, n3, 1, "volume", "create", "three", "--size", "1GiB", "--replicas", "3"), "--replicas 2")
	for s, other := range map[*cluster.Server]*cluster.Server{n1: n2, n2: n1} {
		name := "v" + s.Node[1:]
		cli(t, n3, "volume", "create", name, "--size", "2GiB", "--rack", s.Rack)
		u, err := c.servers["n4"].Attach(t.Context(), name)
		testkit.Check(t, err)
		c.open[s] = connect(whole, s, u)
		use(t, c.open[s])
		for _, any := range []*cluster.Server{n3, other} {
			through, err := openTCP(any, u)
			if err != nil {
				t.Fatalf("%s takes no session for a volume of %s: %v", any.Node, s.Node, err)
			}
			use(t, through)
			if err := through.disconnect(); err != nil {
				t.Error(err)
			}
		}
		if u, err = n3.Attach(t.Context(), name); err != nil || !strings.Contains(u.TCP, fmt.Sprintf(":%d/", s.Ports.NBD)) {
			t.Errorf("attach names %s, %v; %s serves %s", u.TCP, err, s.Node, name)
		}
	}
}

// copied duplicates a server, as cloning a virtual machine would.
func (c *testCluster) copied(t *testing.T) {
	n1, n2 := c.servers["n1"], c.servers["n2"]
	dir := tempDir(t)
	c.undisturbed(t, n2, func() {
		testkit.Check(t, n2.Signal(syscall.SIGSTOP))
		err := exec.Command("cp", "-a", filepath.Join(n2.Dir, "data"), n2.Disks[0], dir).Run()
		testkit.Check(t, errors.Join(err, n2.Signal(syscall.SIGCONT)))
		clone := layout(t, cluster.Options{Node: "n2", Rack: "r2", Dir: dir, Join: n1.MetadataAddress()})
		mentions(t, refused(t, clone), "another server of node", "machine is a clone")
	})
	mentions(t, cli(t, n2, "status"), "All is well", "4 of 4 up")
}

// handOver checks that no server has to detect the leader's departure by a timeout.
func (c *testCluster) handOver(t *testing.T) {
	leader, bystander := c.leader(t)
	before := map[string]int{}
	for name, s := range c.servers {
		before[name] = len(s.Log())
	}
	c.undisturbed(t, bystander, func() {
		testkit.Check(t, leader.Stop())
		cli(t, bystander, "volume", "list")
	})
	for name, s := range c.servers {
		if strings.Contains(s.Log()[before[name]:], "heartbeat timeout reached") {
			t.Errorf("%s stood for election because it heard nothing of the leader", name)
		}
	}
	ready(t, leader)
}

func (c *testCluster) hang(t *testing.T) {
	leader, bystander := c.leader(t)
	c.undisturbed(t, bystander, func() {
		testkit.Check(t, leader.Signal(syscall.SIGSTOP))
	})
	cli(t, bystander, "volume", "create", "meanwhile", "--size", "1GiB")
	testkit.Check(t, leader.Signal(syscall.SIGCONT))
	cli(t, leader, "volume", "delete", "meanwhile") // it follows, and forwards
}

func (c *testCluster) lead(t *testing.T) {
	leader, bystander := c.leader(t)
	c.undisturbed(t, bystander, leader.Kill)
	cli(t, bystander, "volume", "create", "meanwhile", "--size", "1GiB")
	cli(t, c.servers["n4"], "volume", "delete", "meanwhile")
	ready(t, leader)
}

func (c *testCluster) loseMajority(t *testing.T) {
	_, bystander := c.leader(t)
	voters := statusOf(t, bystander).Voters
	c.undisturbed(t, bystander, func() {
		for _, name := range voters {
			if name != bystander.Node {
				c.servers[name].Kill()
			}
		}
	})
	r := c.open[bystander]
	mentions(t, cli(t, bystander, "status"), "No leader confirms")
	// A first write to a new part of the volume needs an allocation, which waits.
	page := make([]byte, 4096)
	if _, err := r.send(cmdWrite, 0, 1<<30, len(page), page); err != nil {
		t.Fatal(err)
	}
	testkit.Eventually(t, 20*time.Second, "the write waits for its placement", func() bool { return metric(t, bystander, "gabion_volume_requests") > 0 })
	for _, name := range voters { // together: one alone has no majority either
		if name != bystander.Node {
			testkit.Check(t, c.servers[name].Launch())
		}
	}
	for _, name := range voters {
		testkit.Check(t, c.servers[name].WaitReady(t.Context()))
	}
	_ = r.SetDeadline(time.Now().Add(30 * time.Second))
	if _, err := r.receive(nil); err != nil {
		t.Errorf("the write that waited: %v", err)
	}
	for s := range c.open {
		use(t, c.open[s])
	}
}

func (c *testCluster) forget(t *testing.T) {
	n3 := c.servers["n3"]
	testkit.Check(t, n3.Stop())
	data := filepath.Join(n3.Dir, "data")
	testkit.Check(t, os.Rename(data, data+".lost"))
	mentions(t, refused(t, n3), "another data directory", "gabion node readmit n3")
	mentions(t, cliRefuses(t, c.servers["n1"], 1, "node", "remove", "n3"), "is up")
	mentions(t, cliRefuses(t, c.servers["n1"], 1, "node", "remove", "n5"), "gabion node list")
}

func (c *testCluster) replace(t *testing.T) {
	n1 := c.servers["n1"]
	testkit.Eventually(t, 2*time.Minute, "n3 counts as down", func() bool {
		_, err := n1.CLI(t.Context(), "node", "remove", "n3")
		return err == nil
	})
	testkit.Eventually(t, 2*time.Minute, "n4 votes instead of n3", func() bool {
		voters := statusOf(t, n1).Voters
		return slices.Contains(voters, "n4") && !slices.Contains(voters, "n3")
	})
	c.becomes(t, "n2", survivesAny)
	// The server was not dead after all, and returns with its old state when no peer contacts it
	// any more. A leader keeps contacting a server that it removed for a while, so the leader has
	// to change first.
	testkit.Eventually(t, time.Minute, "n3 is no member", func() bool {
		log := c.servers[statusOf(t, n1).Leader].Log()
		at := strings.LastIndex(log, "updating configuration")
		members, _, _ := strings.Cut(log[max(at, 0):], "\n")
		return at >= 0 && !strings.Contains(members, "ID:n3 ")
	})
	leader, _ := c.leader(t)
	testkit.Check(t, leader.Stop())
	ready(t, leader)
	data := filepath.Join(c.servers["n3"].Dir, "data")
	testkit.Check(t, errors.Join(os.RemoveAll(data), os.Rename(data+".lost", data)))
	ready(t, c.servers["n3"])
	if list := cli(t, n1, "node", "list"); strings.Count(list, "voter")+strings.Count(list, "leader") != 3 || strings.Count(list, "learner") != 1 {
		t.Errorf("the nodes:\n%s", list)
	}
	mentions(t, cli(t, n1, "status"), "All is well", "4 of 4 up")
}

// clusterStatus holds the fields of `status -o json` that tests use.
type clusterStatus struct {
	Leader         string   `json:"leader"`
	Voters         []string `json:"voters"`
	FaultTolerance string   `json:"endurance"`
}

func statusOf(t *testing.T, at *cluster.Server) (s clusterStatus) {
	t.Helper()
	testkit.Check(t, json.Unmarshal([]byte(cli(t, at, "status", "-o", "json")), &s))
	return s
}

// becomes waits for the expected status.
func (c *testCluster) becomes(t *testing.T, at, faultTolerance string) {
	t.Helper()
	var s clusterStatus
	defer func() { t.Logf("status: %+v", s) }()
	testkit.Eventually(t, 2*time.Minute, faultTolerance, func() bool {
		s = statusOf(t, c.servers[at])
		return strings.Contains(s.FaultTolerance, faultTolerance)
	})
}

// leader waits for a leader. It also returns a volume's primary that is not the leader.
func (c *testCluster) leader(t *testing.T) (leader, bystander *cluster.Server) {
	t.Helper()
	testkit.Eventually(t, 30*time.Second, "a server leads", func() bool {
		leader = c.servers[statusOf(t, c.servers["n4"]).Leader]
		return leader != nil
	})
	if bystander = c.servers["n1"]; leader == bystander {
		bystander = c.servers["n2"]
	}
	return leader, bystander
}

// undisturbed checks that actions on other servers do not affect a server's volume.
func (c *testCluster) undisturbed(t *testing.T, s *cluster.Server, elsewhere func()) {
	t.Helper()
	use(t, c.open[s]) // if the server was started a moment ago nothing is open yet
	generation := metric(t, s, "gabion_volume_generation")
	elsewhere()
	use(t, c.open[s])
	if now := metric(t, s, "gabion_volume_generation"); now != generation {
		t.Errorf("the volume of %s was taken over: generation %v, it was %v", s.Node, now, generation)
	}
}

// use writes, flushes and reads back.
func use(t *testing.T, r *raw) {
	t.Helper()
	page, back := []byte(strings.Repeat("cell of servers ", 256)), make([]byte, 4096)
	_ = r.SetDeadline(time.Now().Add(30 * time.Second))
	if err := errors.Join(r.write(0, page), r.flush(), r.read(0, back)); err != nil || !bytes.Equal(back, page) {
		t.Fatalf("read %.16q, %v", back, err)
	}
}
