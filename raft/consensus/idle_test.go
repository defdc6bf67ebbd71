package consensus

import (
	"fmt"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// timeless are timeouts that no test reaches. No hold ends by its limit, and only a read or prompt
// causes a heartbeat.
var timeless = Timing{Election: 10 * time.Hour, Lease: time.Hour}

// quietCluster starts the leader n1 and its followers. The first ones vote.
func quietCluster(t *testing.T, voters int, timings ...Timing) (*cluster, *Node) {
	return quietClusterWith(t, func(*Config) {}, voters, timings...)
}

func quietClusterWith(t *testing.T, configure func(*Config), voters int, timings ...Timing) (*cluster, *Node) {
	c := &cluster{t: t, configs: map[string]Config{}, nodes: map[string]*Node{}, lists: map[string]*list{}}
	t.TempDir() // registers the removal of all directories before the nodes' cleanup
	t.Cleanup(func() {
		for _, n := range c.all() {
			_ = n.raft.Shutdown().Error() // Close would hand leadership to a stopped node
		}
		for name := range c.configs {
			c.stop(name)
		}
	})
	for i, timing := range timings {
		config := single(t, t.TempDir(), nil)
		config.Node, config.Bootstrap, config.Listen, config.Timing = fmt.Sprint("n", i+1), i == 0, freePort(t), timing
		configure(&config)
		c.configs[config.Node] = config
		c.start(config.Node)
		add := c.leader().Admit
		if i < voters {
			add = c.leader().AddVoter
		}
		testkit.Check(t, add(t.Context(), config.Node, config.Listen))
	}
	n := c.leader()
	put(t, n, "a", "0")
	c.awaitHolds(n)
	return c, n
}

func (f *followers) get(name string) follower {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.by[name]
}

// awaitHolds waits until every follower is settled.
func (c *cluster) awaitHolds(leader *Node) {
	c.t.Helper()
	for name := range c.configs {
		waitUntil(c.t, name+" is settled", func() bool {
			return name == leader.Name() || leader.followers.get(name).settled == leader.raft.LastIndex()
		})
	}
}

// prompt has Raft offer every follower a heartbeat, as it does when its timeout is shortened.
func prompt(t *testing.T, leader *Node) {
	t.Helper()
	testkit.Check(t, leader.setTimeouts(leader.raft.ReloadableConfig().HeartbeatTimeout-time.Millisecond))
}

func awaitTimeout(t *testing.T, leader *Node, name string) {
	t.Helper()
	prompt(t, leader)
	waitUntil(t, name+" is patient", func() bool { return leader.followers.get(name).patient })
}

// awaitLeader waits, without polling, until a node names a leader.
func awaitLeader(t *testing.T, n *Node, want string) {
	t.Helper()
	for late := time.After(time.Minute); ; {
		_, changed := n.Leadership()
		if got, _ := n.Leader(); got == want {
			return
		}
		select {
		case <-changed:
		case <-late:
			t.Fatalf("%s was not told that the leader is %q", n.Name(), want)
		}
	}
}

func TestSettledFollowersGetNoAppends(t *testing.T) {
	t.Parallel()
	_, n := quietCluster(t, 3, timeless, timeless, timeless, timeless)
	before := n.followers.sent.Load()
	time.Sleep(10 * n.config.raft().CommitTimeout) // the period of observation
	if sent := n.followers.sent.Load() - before; sent != 0 {
		t.Errorf("an idle leader sent %d appends", sent)
	}
}

// A busy host can only lower the count.
func TestIdleNonVoterGetsFewMessages(t *testing.T) {
	t.Parallel()
	timing := Timing{Election: 100 * time.Millisecond}
	_, n := quietCluster(t, 1, timing, timing)
	waitUntil(t, "n2 is patient", func() bool { return n.followers.get("n2").patient })
	const messages = 8
	began, before := time.Now(), n.followers.sent.Load()
	waitUntil(t, "messages continue", func() bool { return n.followers.sent.Load() >= before+messages })
	took := time.Since(began)
	if most := 2 + took/(holdHeartbeat*timing.Election) + took/(holdAppend*timing.Election); messages > most {
		t.Errorf("%d messages in %v, want at most %d", messages, took, most)
	}
}

func TestReadsReachVotersOnly(t *testing.T) {
	t.Parallel()
	_, n := quietCluster(t, 3, timeless, timeless, timeless, timeless)
	awaitTimeout(t, n, "n4")
	read := func() {
		if _, err := n.Read(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	const reads, otherVoters = 100, 2
	before, last := n.followers.sent.Load(), n.followers.get("n4").accepted
	for range reads {
		read()
	}
	if n.followers.get("n4").accepted != last {
		t.Error("a read sent a message to the non-voter")
	}
	if sent := n.followers.sent.Load() - before; sent > (reads+1)*otherVoters { // 1: the prompt
		t.Errorf("%d reads sent %d messages", reads, sent)
	}

	done := n.Attend("n4")
	for range 5 {
		last := n.LastAnswer("n4")
		waitUntil(t, "the attended non-voter answers", func() bool {
			read()
			return n.LastAnswer("n4").After(last)
		})
	}
	done()
	if len(n.followers.attended) != 0 {
		t.Errorf("still attended: %v", n.followers.attended)
	}
}

func TestCommitsEndTheHolds(t *testing.T) {
	t.Parallel()
	c, n := quietCluster(t, 3, timeless, timeless, timeless, timeless)
	for i := range 5 {
		waitUntil(t, "an append is held", func() bool {
			n.followers.mu.Lock()
			defer n.followers.mu.Unlock()
			return n.followers.grown.c != nil
		})
		put(t, n, "a", fmt.Sprint(i+1))
		for name, m := range c.lists {
			waitUntil(t, name+" applies the command", func() bool { return m.get("a") == fmt.Sprint(i+1) })
		}
	}
}

func TestRestartedFollowerLearnsTheCommitIndex(t *testing.T) {
	t.Parallel()
	c, n := quietCluster(t, 3, timeless, timeless, timeless, timeless)
	awaitTimeout(t, n, "n4")
	for name, notice := range map[string]func(){
		"n2": func() { prompt(t, n) }, // the heartbeat fails on the old connection
		"n4": func() { n.Attend("n4")() },
	} {
		c.stop(name)
		c.start(name)
		notice()
		waitUntil(t, name+" replays its log", func() bool { return c.lists[name].get("a") == "0" })
	}
}

// Raft ignores the term in the answer to a heartbeat.
func TestIdleLeaderYieldsToANewerTerm(t *testing.T) {
	t.Parallel()
	c, n := quietCluster(t, 3, timeless, timeless, timeless)
	header := hraft.RPCHeader{ProtocolVersion: hraft.ProtocolVersionMax, ID: []byte("n3"), Addr: []byte(c.configs["n3"].Listen)}
	newer := &hraft.AppendEntriesRequest{RPCHeader: header, Term: n.Term() + 1}
	testkit.Check(t, c.nodes["n3"].trans.appendEntries("n2", hraft.ServerAddress(c.configs["n2"].Listen), newer, new(hraft.AppendEntriesResponse)))
	prompt(t, n)
	waitUntil(t, "the leader steps down", func() bool { return n.raft.State() != hraft.Leader })
}

func TestHeldCallsDelayNoHandoverOrShutdown(t *testing.T) {
	t.Parallel()
	c, n := quietCluster(t, 3, timeless, timeless, timeless, timeless)
	awaitTimeout(t, n, "n4")
	prompt(t, n)
	closed := make(chan error, 1)
	go func() { closed <- n.Close() }()
	waitUntil(t, "the leader stops", func() bool { return len(closed) > 0 })
	awaitLeader(t, c.nodes["n4"], c.leader(n).Name())
}

func TestPromotionFollowsAnAnswer(t *testing.T) {
	t.Parallel()
	c, n := quietCluster(t, 1, timeless, timeless)
	awaitTimeout(t, n, "n2")
	since, announce := n.followers.sent.Load(), n.logs.appending
	n.logs.appending = func(last uint64) {
		if n.followers.get("n2").accepted <= since {
			t.Error("the server is promoted without a recent answer")
		}
		announce(last)
	}
	testkit.Check(t, n.AddVoter(t.Context(), "n2", c.configs["n2"].Listen))
	if _, err := n.Read(t.Context()); err != nil { // needs the new voter
		t.Error(err)
	}
}

func TestNonVoterKeepsAQuietLeader(t *testing.T) {
	t.Parallel()
	const brief = 20 * time.Millisecond
	c, n := quietCluster(t, 1, timeless, Timing{Election: timeless.Election, Lease: brief}, Timing{Election: brief})
	awaitTimeout(t, n, "n2")
	waitUntil(t, "n3 is patient", func() bool { return n.followers.get("n3").patient })
	awaitLeader(t, c.nodes["n3"], "") // its timeout expires

	patient := c.nodes["n2"]
	testkit.Check(t, patient.setTimeouts(brief))
	waitUntil(t, "Raft forgets the leader", func() bool { return patient.raft.Leader() == "" })
	if name, address := patient.Leader(); name != "n1" || address != n.Address() {
		t.Errorf("the leader is %q at %q", name, address)
	}
	c.stop("n1")
	awaitLeader(t, patient, "") // the connection closes
}

func TestOnlyPatientFollowersWaitForHeartbeats(t *testing.T) {
	var f followers
	beat := &hraft.AppendEntriesRequest{Term: 2}
	for _, patient := range []bool{false, true, false} {
		f.record("b", 1, beat, &hraft.AppendEntriesResponse{Term: 2, Success: true, NoRetryBackoff: patient})
		if woken, _ := f.idle("b", beat); (woken != nil) != patient {
			t.Errorf("patient is %t, and held is %t", patient, woken != nil)
		}
	}
}

func TestHeartbeatsKeepOnlyASettledFollowerCurrent(t *testing.T) {
	var f followers
	ok := &hraft.AppendEntriesResponse{Term: 2, Success: true}
	f.record("b", 1, &hraft.AppendEntriesRequest{Term: 2, PrevLogEntry: 7, LeaderCommitIndex: 7}, ok)
	for newest, want := range map[uint64]bool{7: true, 8: false} {
		f.appending(newest)
		p := f.by["b"]
		p.current = time.Time{}
		f.by["b"] = p
		f.record("b", 2, &hraft.AppendEntriesRequest{Term: 2}, ok)
		if got := !f.by["b"].current.IsZero(); got != want {
			t.Errorf("with 7 of %d entries, current is %t", newest, got)
		}
	}
}
