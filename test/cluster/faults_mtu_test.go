package cluster_test

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

type describedCause struct {
	shownCause
	Problem  string `json:"problem"`
	NextStep string `json:"next_step"`
}

// statusAt returns the leader and the causes, or nothing if the server does not answer.
func statusAt(t *testing.T, s *cluster.Server) (leader string, causes []describedCause) {
	var status struct {
		Leader string
		Causes []describedCause
	}
	if text, err := s.CLI(t.Context(), "status", "-o", "json"); err == nil {
		testkit.Check(t, json.Unmarshal([]byte(text), &status))
	}
	return status.Leader, status.Causes
}

func TestMTUMismatchAtTheLeader(t *testing.T)        { mismatchMTU(t, false, true) }
func TestMTUMismatchAtTheLeaderWithTLS(t *testing.T) { mismatchMTU(t, true, true) }
func TestMTUMismatchAtAFollowerWithTLS(t *testing.T) { mismatchMTU(t, true, false) }

// mismatchMTU gives the switch port of a volume's primary an MTU of 1,500 among hosts of 9,000. A
// client of another server then writes.
func mismatchMTU(t *testing.T, tls, leads bool) {
	t.Parallel()
	if !ownNetwork(t) {
		return
	}
	c := rig.Start(t, rig.Spec{TLS: tls, Namespaces: true, Jumbo: true})
	c.AwaitVoters(t)
	leader, _ := statusAt(t, c.Servers[0])
	at := slices.IndexFunc(c.Servers, func(s *cluster.Server) bool { return (s.Node == leader) == leads })
	victim, entry := c.Servers[at], c.Servers[(at+1)%3]
	uris := volume(t, entry, "v", "16MiB", "--replicas", "3", "--rack", victim.Rack)
	conn := testkit.Must((&loadedVolume{uris: uris}).dial(t, entry))
	defer conn.Abort()
	testkit.Check(t, conn.WriteDurable(noise(1, 0, rig.BlockSize), 0))
	cli(t, entry, "volume", "move", "v", "--to", victim.Node)
	c.AwaitInSync(t, "v", 3)

	testkit.Check(t, victim.In.SetPortMTU(1500))
	written := make(chan error, 1)
	go func() { written <- conn.WriteDurable(noise(2, 0, rig.BlockSize), 0) }()
	var causes []describedCause
	defer func() { t.Logf("the last causes: %+v", causes) }()
	took := testkit.Eventually(t, 2*time.Minute, "the status names the node and the MTU", func() bool {
		_, causes = statusAt(t, entry)
		return slices.ContainsFunc(causes, func(x describedCause) bool {
			return x.Kind == "ReplicaPortUnreachable" && x.Object == "node "+victim.Node && x.Volumes == 1 &&
				strings.Contains(x.Problem, "MTU mismatch") && strings.Contains(x.NextStep, "`ping -M do -s 8972 "+victim.Host()+"`")
		})
	})
	t.Logf("after %v, with %d writes finished:\n%s", took, len(written), cli(t, entry, "status", "--all"))
	if slices.ContainsFunc(causes, func(x describedCause) bool { return x.Kind == "NodeDown" || x.Kind == "VolumeSlow" }) {
		t.Error("the mismatch has a second cause")
	}

	testkit.Eventually(t, time.Minute, "the volume leaves the node without an operator", func() bool { return len(written) > 0 })
	testkit.Check(t, <-written)
	testkit.Check(t, victim.In.SetPortMTU(9000))
	testkit.Eventually(t, 2*time.Minute, "the cluster heals", func() bool {
		leader, causes = statusAt(t, entry)
		return leader != "" && len(causes) == 0
	})
}

// TestFullLinkIsNoMTUMismatch fills the link of one server with jumbo frames, so that it drops some.
// A suspect is probed every 2 s, and a broken path takes 15 s.
func TestFullLinkIsNoMTUMismatch(t *testing.T) {
	t.Parallel()
	if !ownNetwork(t) {
		return
	}
	testkit.Need(t, "tc", "nsenter")
	c := &saturated{Cluster: rig.Start(t, rig.Spec{TLS: true, Namespaces: true, Jumbo: true})}
	c.AwaitVoters(t)
	c.add(t, 6, 16*mib, c.Servers[1], c.Servers[1])
	testkit.Check(t, c.Servers[1].In.Limit(slowLink))
	c.startLoad(t, bulk(4))
	for end := time.Now().Add(40 * time.Second); time.Now().Before(end) && !t.Failed(); time.Sleep(time.Second) {
		_, causes := statusAt(t, c.Servers[0])
		if slices.ContainsFunc(causes, func(x describedCause) bool { return strings.HasPrefix(x.Kind, "ReplicaP") }) {
			t.Errorf("the causes are %+v", causes)
		}
	}
	t.Log(cli(t, c.Servers[0], "status"), cli(t, c.Servers[0], "volume", "show", "v0"))
	c.relieve(t)
	c.drain(t)
}
