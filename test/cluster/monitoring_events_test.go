package cluster_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// The next leader records the outage of the previous one, and each server has it once.
func TestEventsRecordTheOutageOfTheLeader(t *testing.T) {
	t.Parallel() // it mostly waits for votes, and for a server to count as down
	r := startWithVolume(t, "16MiB", rig.Spec{})
	leader := r.leader(t)
	others := slices.DeleteFunc(slices.Clone(r.Servers), func(s *cluster.Server) bool { return s == leader })
	outages := func(s *cluster.Server) string {
		return cli(t, s, "events", "--node", leader.Node, "--type", "NodeDown,NodeUp")
	}
	recorded := func(s *cluster.Server, kind string) {
		t.Helper()
		testkit.Eventually(t, time.Minute, s.Node+" lists "+kind, func() bool { return strings.Contains(outages(s), kind) })
	}

	leader.Kill()
	for _, s := range others {
		recorded(s, "NodeDown")
	}
	mentions(t, outages(others[0]), "no answer for at least")

	// The history needs no quorum, and an election neither repeats nor ends the outage.
	others[0].Kill()
	recorded(others[1], "NodeDown")
	ready(t, others[0])
	cli(t, others[0], "node", "list")
	ready(t, leader)
	for _, s := range r.Servers {
		recorded(s, "NodeUp")
		listed := outages(s)
		if strings.Count(listed, "NodeDown") != 1 || strings.Count(listed, "is up again after at least") != 1 {
			t.Errorf("%s does not list exactly one outage:\n%s", s.Node, listed)
		}
	}
}
