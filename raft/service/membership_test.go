package service

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// peer is one of several metadata servers in this process.
type peer struct {
	name, rack, dir string
	node            *consensus.Node
	service         *Service
	listen          net.Listener
	served          chan error
	*client.Client
}

// startPeer starts a server that bootstraps or joins a cluster, without registering.
func startPeer(t *testing.T, name, rack, dir string, founds bool) *peer {
	t.Helper()
	log := slog.New(slog.NewTextHandler(&record{}, nil))
	machine := NewMachine()
	p := &peer{name: name, rack: rack, dir: dir, served: make(chan error, 1)}
	var err error
	p.node, err = consensus.Open(consensus.Config{
		Dir: dir, Node: name, Cluster: clusterID, Bootstrap: founds, Listen: loopback.Address(t), Machine: machine, Log: log,
		Policy: consensus.Policy{Segment: 1 << 20}, Timing: consensus.Timing{Survey: 200 * time.Millisecond, Stable: time.Second},
	})
	testkit.Check(t, err)
	p.service = New(withStubs(Config{Consensus: p.node, Machine: machine, Log: log, Process: proc, DefaultReplicas: 1, DownAfter: time.Second}))
	p.listen = loopback.Listen(t)
	go func() { p.served <- p.service.Serve(p.listen) }()
	if p.Client, err = client.Dial([]string{p.listen.Addr().String()}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { p.stop(t) })
	return p
}

func (p *peer) stop(t *testing.T) {
	t.Helper()
	if p.node == nil {
		return
	}
	_ = p.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	p.service.Stop(ctx)
	if err := errors.Join(<-p.served, p.node.Close()); err != nil {
		t.Error(err)
	}
	p.node = nil
}

// describe is what the peer registers.
func (p *peer) describe() *metapb.Node {
	n := node(p.name)
	n.Rack, n.RaftAddress, n.MetadataAddress, n.Directory = p.rack, p.node.Address(), p.listen.Addr().String(), p.node.Directory().String()
	return n
}

// enter registers the peer at another one, until it is in.
func (p *peer) enter(t *testing.T, at *peer) {
	t.Helper()
	if _, err := at.RegisterNode(t.Context(), &metapb.RegisterNodeRequest{Node: p.describe(), ClusterId: clusterID.String()}); err != nil {
		t.Fatal(err)
	}
}

// beat says that the peers are alive until it is called.
func beat(t *testing.T, peers ...*peer) (end func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	nodes := make([]*metapb.Node, len(peers))
	for i, p := range peers {
		nodes[i] = p.describe()
	}
	at := peers[0].Client
	go func() {
		defer close(done)
		for ctx.Err() == nil {
			for _, n := range nodes {
				_, _ = at.ReportDisks(ctx, &metapb.ReportDisksRequest{Node: n.GetName(), Process: n.GetProcess()})
			}
			select {
			case <-time.After(50 * time.Millisecond):
			case <-ctx.Done():
			}
		}
	}()
	end = func() { cancel(); <-done }
	t.Cleanup(end)
	return end
}

// nodesAt waits until what the server at says of the nodes is ok.
func nodesAt(t *testing.T, at *peer, ok func(map[string]metapb.Node_Role) bool) {
	t.Helper()
	var roles map[string]metapb.Node_Role
	for deadline := time.Now().Add(40 * time.Second); time.Now().Before(deadline); time.Sleep(5 * time.Millisecond) {
		r, err := at.ListNodes(t.Context(), &metapb.ListNodesRequest{})
		testkit.Check(t, err)
		roles = map[string]metapb.Node_Role{}
		for _, n := range r.GetNodes() {
			roles[n.GetName()] = n.GetRole()
		}
		if ok(roles) {
			return
		}
	}
	t.Fatalf("the roles are %v", roles)
}

func voting(roles map[string]metapb.Node_Role) (n int) {
	for _, r := range roles {
		if r == metapb.Node_VOTER || r == metapb.Node_LEADER {
			n++
		}
	}
	return n
}

// threeVoters are alive until end is called; n1 leads.
func threeVoters(t *testing.T) (n1, n2, n3 *peer, end func()) {
	t.Helper()
	n1 = startPeer(t, "n1", "r1", t.TempDir(), true)
	n2 = startPeer(t, "n2", "r2", t.TempDir(), false)
	n3 = startPeer(t, "n3", "r3", t.TempDir(), false)
	n1.enter(t, n1)
	n2.enter(t, n1)
	n2.enter(t, n1) // repeated: nothing more
	n3.enter(t, n1)
	end = beat(t, n1, n2, n3)
	nodesAt(t, n1, func(roles map[string]metapb.Node_Role) bool {
		return voting(roles) == 3 && roles["n1"] == metapb.Node_LEADER && roles["n3"] == metapb.Node_VOTER
	})
	return n1, n2, n3, end
}

// remove takes out a node as soon as it counts as down.
func (p *peer) remove(t *testing.T, node string) {
	t.Helper()
	for {
		_, err := p.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: node})
		if err == nil {
			return
		}
		if !errors.Is(err, block.ErrPrecondition) {
			t.Fatal(err)
		}
	}
}

// A server that reuses a just-removed voter's name must not inherit its vote, since it lacks the
// entries that voter acknowledged.
func TestVoteIsNotInherited(t *testing.T) {
	t.Parallel()
	n1, n2, n3, end := threeVoters(t)
	end()
	beat(t, n1, n2)
	n3.stop(t)
	n1.remove(t, "n3")
	startPeer(t, "n3", "r3", t.TempDir(), false).enter(t, n1)
	if voters, _ := n1.node.Members(); slices.Contains(voters, "n3") {
		t.Error("an empty directory has the vote of the one before")
	}
}

// Three servers become one metadata service, and one of them leaves again.
func TestServersJoinAndLeave(t *testing.T) {
	t.Parallel()
	n1, n2, n3, end := threeVoters(t)
	s, err := n3.GetStatus(t.Context(), &metapb.GetStatusRequest{}) // forwarded
	if err != nil || s.GetFaultTolerance() != "3 voters in 3 racks; survives the loss of any one server or rack" || s.GetNodesWithoutDisks() != 3 {
		t.Errorf("status: %v, %v", s, err)
	}
	if _, err := n2.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: "n3"}); !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), "is up") {
		t.Errorf("removing a node that is up: %v", err)
	}
	end()
	beat(t, n1, n2)
	n3.stop(t)
	n2.remove(t, "n3")
	nodesAt(t, n1, func(roles map[string]metapb.Node_Role) bool { return len(roles) == 2 && voting(roles) == 1 })
	if _, err := n1.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: "n3"}); err != nil {
		t.Errorf("removed again: %v", err)
	}
	another := startPeer(t, "n3", "r3", t.TempDir(), false) // the name is free
	another.enter(t, n1)
	nodesAt(t, n1, func(roles map[string]metapb.Node_Role) bool { return roles["n3"] == metapb.Node_LEARNER })
	voters, learners := n1.node.Members()
	if !slices.Equal(voters, []string{"n1"}) || !slices.Equal(learners, []string{"n2", "n3"}) {
		t.Errorf("members %v and %v", voters, learners)
	}
}

// A removed server that returns with its old directory receives nothing meant for the server that
// now has its name.
func TestReplacedServerIsNotLocated(t *testing.T) {
	t.Parallel()
	n1 := startPeer(t, "n1", "r1", t.TempDir(), true)
	n2 := startPeer(t, "n2", "r2", t.TempDir(), false)
	n1.enter(t, n1)
	n2.enter(t, n1)
	locate := func(directory, address string) error {
		_, err := n1.Locate(t.Context(), &metapb.LocateRequest{ClusterId: clusterID.String(), Node: "n2", RaftAddress: address, Directory: directory})
		return err
	}
	if err := errors.Join(locate(n2.node.Directory().String(), "127.0.0.1:1"), locate("", "127.0.0.1:2")); err != nil {
		t.Errorf("the same directory, and a server of before: %v", err)
	}
	if err := locate(block.NewUUID().String(), "127.0.0.1:3"); !errors.Is(err, block.ErrInUse) {
		t.Errorf("another directory: %v", err)
	}
	if at := n1.node.Whereabouts()["n2"]; at != "127.0.0.1:2" {
		t.Errorf("n2 is taken to be at %s", at)
	}
}

// A copy of a machine has its server's directory and disks, and must not take its place while that
// runs.
func TestCopyOfRunningServer(t *testing.T) {
	t.Parallel()
	n1 := startPeer(t, "n1", "r1", t.TempDir(), true)
	n2 := startPeer(t, "n2", "r2", t.TempDir(), false)
	n1.enter(t, n1)
	n2.enter(t, n1)
	another := n2.describe()
	another.Process = block.NewUUID().String()
	start := func() error {
		_, located := n1.Locate(t.Context(), &metapb.LocateRequest{
			ClusterId: clusterID.String(), Node: "n2", RaftAddress: another.GetRaftAddress(), Directory: another.GetDirectory(), Process: another.GetProcess(),
		})
		_, registered := n1.RegisterNode(t.Context(), &metapb.RegisterNodeRequest{Node: another})
		if errors.Is(located, block.ErrInUse) != errors.Is(registered, block.ErrInUse) {
			t.Errorf("located: %v, registered: %v", located, registered)
		}
		return errors.Join(located, registered)
	}
	if err := start(); !errors.Is(err, block.ErrInUse) || !strings.Contains(err.Error(), "machine is a clone") {
		t.Errorf("while the server runs: %v", err)
	}
	n2.stop(t)
	if err := start(); err != nil {
		t.Errorf("restarted: %v", err)
	}
}

// Each invalid join is refused with an explanation and changes nothing.
func TestWrongJoins(t *testing.T) {
	t.Parallel()
	t.TempDir()
	n1 := startPeer(t, "n1", "r1", t.TempDir(), true)
	n2 := startPeer(t, "n2", "r2", t.TempDir(), false)
	n1.enter(t, n1)
	n2.enter(t, n1)
	another := startPeer(t, "n2", "r2", t.TempDir(), false)
	for name, c := range map[string]struct {
		change func(*metapb.RegisterNodeRequest)
		err    error
		says   string
	}{
		"the name of another directory": {func(r *metapb.RegisterNodeRequest) { r.Node = another.describe() }, block.ErrInUse, "another data directory"},
		"another cluster":               {func(r *metapb.RegisterNodeRequest) { r.ClusterId = block.NewUUID().String() }, block.ErrPrecondition, "--join of its own cluster"},
		"the address of another server": {func(r *metapb.RegisterNodeRequest) { r.Node.Name = "n3" }, block.ErrInUse, "is in use by node \"n2\""},
		"an older binary": {func(r *metapb.RegisterNodeRequest) {
			r.Node.Name, r.Node.RaftAddress, r.Node.FeatureLevel = "n4", "127.0.0.1:1", metadata.Level-1
		}, block.ErrFormat, "start a newer binary"},
	} {
		index := n1.node.Stats().LastIndex
		r := &metapb.RegisterNodeRequest{Node: n2.describe(), ClusterId: clusterID.String()}
		c.change(r)
		if _, err := n1.RegisterNode(t.Context(), r); !errors.Is(err, c.err) || !strings.Contains(err.Error(), c.says) {
			t.Errorf("%s: %v", name, err)
		}
		if now := n1.node.Stats().LastIndex; now != index {
			t.Errorf("%s: %d log entries", name, now-index)
		}
	}
}

// H81: a stopped node that last ran an old release holds the cluster no lower than OldestLevel,
// and returns only with a newer binary.
func TestH81StoppedNodeOfAnOldRelease(t *testing.T) {
	t.Parallel()
	w, old := newWorld(t), registration("old", disk(3, gib))
	first := node("n1")
	first.FeatureLevel, old.Node.FeatureLevel = metadata.OldestLevel, metadata.OldestLevel-1
	testkit.Must(w.RegisterNode(t.Context(), &metapb.RegisterNodeRequest{Node: first}))
	put := &metapb.PutNode{Node: old.Node, Disks: old.Disks}
	testkit.Must(w.service.store.propose(t.Context(), &metapb.Command{Kind: &metapb.Command_PutNode{PutNode: put}}))
	w.register("n1", disk(1, 100*gib))
	w.clock.pass(time.Minute)

	if got := testkit.Must(w.GetStatus(t.Context(), &metapb.GetStatusRequest{})).FeatureLevel; got != metadata.OldestLevel {
		t.Errorf("the status has feature level %d", got)
	}
	testkit.Check(t, w.maintain("", time.Hour))
	wantRefusal(t, errorOf(w.RegisterNode(t.Context(), old)), block.ErrFormat, "start a newer binary")

	testkit.Must(w.ReadmitNode(t.Context(), &metapb.ReadmitNodeRequest{Name: "n3"}))
	old.Node.Directory = "new"
	wantRefusal(t, errorOf(w.RegisterNode(t.Context(), old)), block.ErrFormat, "start a newer binary")
	testkit.Must(w.RegisterNode(t.Context(), registration("new")))
}

// A server without disks cannot become a primary.
func TestGrantWithoutDisks(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	w.register("n2")
	v := w.create("v", gib)
	if _, err := w.Grant(t.Context(), &metapb.GrantRequest{VolumeId: v.GetId(), Node: "n2", Process: proc}); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("granted: %v", err)
	}
}

// The disks of a removed node held nothing, so the status does not miss them.
func TestDisksOfRemovedNodeAreNotMissed(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	w.register("n2", disk(2, 100*gib))
	w.clock.pass(time.Minute)
	w.register("n1", disk(1, 100*gib))
	if _, err := w.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: "n2"}); err != nil {
		t.Fatal(err)
	}
	s, err := w.GetStatus(t.Context(), &metapb.GetStatusRequest{})
	if err != nil || s.GetDisks() != 1 || len(s.GetConditions()) != 0 {
		t.Errorf("status: %v, %v", s, err)
	}
}

// Any node can serve a volume without data when its primary is down, so Attach does not name that
// primary.
func TestEndpointsOfDownPrimary(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 200*gib))
	w.register("n2", disk(2, 100*gib))
	v := w.create("v", gib)
	if _, err := w.Grant(t.Context(), &metapb.GrantRequest{VolumeId: v.GetId(), Node: "n1", Process: proc}); err != nil {
		t.Fatal(err)
	}
	first := func() string {
		a, err := w.Attach(t.Context(), &metapb.AttachRequest{Volume: &metapb.VolumeRef{Id: v.GetId()}, Node: "k1"})
		testkit.Check(t, err)
		return a.GetEndpoints()[0].GetNode()
	}
	if got := first(); got != "n1" {
		t.Errorf("the primary is n1, to connect to is %s", got)
	}
	w.clock.pass(time.Minute)
	w.register("n2", disk(2, 100*gib))
	if got := first(); got != "n2" {
		t.Errorf("n1 is down and has no data, to connect to is %s", got)
	}
}

// The prober spares a busy server by its Raft answers, which are rare while a non-voter is idle.
func TestProbedNonVoterGetsFrequentHeartbeats(t *testing.T) {
	t.Parallel()
	first, second := startPeer(t, "n1", "r1", t.TempDir(), true), startPeer(t, "n2", "r2", t.TempDir(), false)
	testkit.Eventually(t, time.Minute, "n1 leads a cluster", func() bool { return first.service.store.view().Cluster() != nil })
	first.enter(t, first)
	second.enter(t, first)
	lastAnswer := func() time.Time { return first.node.LastAnswer("n2") }
	const idleGap = 500 * time.Millisecond // half the interval of an idle non-voter's heartbeats
	testkit.Eventually(t, time.Minute, "n2 is idle", func() bool { return !lastAnswer().IsZero() && time.Since(lastAnswer()) > idleGap })

	silent, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	defer silent.Close()
	busy := second.describe()
	busy.MetadataAddress = silent.Addr().String()
	ctx, cancel := context.WithCancel(t.Context())
	var probes sync.WaitGroup
	defer probes.Wait()
	defer cancel()
	probes.Go(func() {
		for ctx.Err() == nil {
			_, _ = first.service.peers.processAt(ctx, busy) // the address never answers
		}
	})
	var answers []time.Time
	testkit.Eventually(t, time.Minute, "n2 answers four times in quick succession", func() bool {
		answers = slices.Compact(append(answers, lastAnswer()))
		n := len(answers)
		return n >= 4 && answers[n-1].Sub(answers[n-4]) < 2*idleGap
	})
}
