package cluster_test

import (
	"encoding/json"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// spared is four servers in the racks r1, r2, r3 and r3, so that a replica in r3 has a spare.
type spared struct {
	racks
	service metapb.MetadataClient
}

// newSpared completes a spec with the servers, racks and flags, and starts it.
func newSpared(t *testing.T, spec rig.Spec) *spared {
	t.Helper()
	spec.Servers, spec.Racks, spec.Flags = 4, "r1 r2 r3 r3", []string{"--rebuild-after", "10s"}
	spec.BootstrapFlags = []string{"--extent-size", "256KiB"} // six extent groups in 24 MiB
	c := rig.Start(t, spec)
	return &spared{racks{Cluster: c}, api(t, c.Servers[0])}
}

// hangingDisk returns a disk that can really hang. The caller must resume it before servers stop.
func hangingDisk(t *testing.T) *loopdisk.Disk {
	t.Helper()
	needRoot(t)
	testkit.Need(t, "mkfs.xfs", "fsfreeze")
	d, err := loopdisk.New(filepath.Join(tempDir(t), "disk"), rig.SmallestXFS)
	testkit.Check(t, err)
	t.Cleanup(func() { testkit.Check(t, d.Close()) })
	return d
}

// avoidingSpare runs f, which allocates volumes, while n4 takes no data.
func (c *spared) avoidingSpare(t *testing.T, f func()) {
	t.Helper()
	cli(t, c.Servers[0], "node", "cordon", "n4")
	f()
	cli(t, c.Servers[0], "node", "uncordon", "n4")
}

// create makes the volume v on n1, n2 and n3, with its primary on the given node, and fills it.
func (c *spared) create(t *testing.T, primary string) {
	t.Helper()
	c.avoidingSpare(t, func() {
		c.uris = volume(t, c.Servers[0], "v", "24MiB", "--replicas", "3", "--durability", "flush")
		r := connect(t, c.Servers[0], c.uris)
		for off := int64(0); off < 24*mib; off += 4 * mib {
			testkit.Check(t, r.write(off, noise(1, 0, 4096)))
		}
		testkit.Check(t, r.flush())
		testkit.Check(t, r.disconnect())
	})
	cli(t, c.Servers[0], "volume", "move", "v", "--to", primary)
	if held := c.held(t, c.service); held["n3"] != 6 {
		t.Fatalf("the extent groups are on %v", held)
	}
}

func (c *spared) causes(t *testing.T) []shownCause {
	t.Helper()
	var status struct {
		Causes []shownCause `json:"causes"`
	}
	testkit.Check(t, json.Unmarshal([]byte(cli(t, c.Servers[0], "status", "-o", "json")), &status))
	return status.Causes
}

// impaired returns the impairments that `disk list` shows, as "node state".
func (c *spared) impaired(t *testing.T) (list []string) {
	t.Helper()
	for line := range strings.Lines(cli(t, c.Servers[0], "disk", "list")) {
		if f := strings.Fields(line); len(f) > 2 && slices.Contains([]string{"hung", "slow", "failing", "unreachable", "flapping"}, f[2]) {
			list = append(list, f[0]+" "+f[2])
		}
	}
	return list
}

// awaitNamed waits until the status has a cause, and n3's disk alone has the matching state.
func (c *spared) awaitNamed(t *testing.T, kind, state string) {
	t.Helper()
	took := testkit.Eventually(t, 2*time.Minute, "the status has the cause "+kind, func() bool {
		named := slices.ContainsFunc(c.causes(t), func(x shownCause) bool { return x.Kind == kind })
		return named && slices.Equal(c.impaired(t), []string{"n3 " + state})
	})
	t.Logf("%s after %v:\n%s", kind, took, cli(t, c.Servers[0], "status"))
}

// avoids checks that a new volume in n3's rack gets neither its primary nor a replica there.
func (c *spared) avoids(t *testing.T) {
	t.Helper()
	fresh := racks{c.Cluster, volume(t, c.Servers[0], "fresh", "4MiB", "--replicas", "3", "--rack", "r3")}
	r := connect(t, c.Servers[2], fresh.uris)
	testkit.Check(t, r.writeFUA(0, noise(1, 0, 4096)))
	if held, primary := fresh.held(t, c.service), fresh.granted(t, c.Servers[0])(); held["n4"] != 1 || primary == "n3" {
		t.Errorf("a new volume is on %v, with its primary on %s", held, primary)
	}
}

func (c *spared) awaitWell(t *testing.T) {
	t.Helper()
	var causes []shownCause
	defer func() { t.Logf("remaining causes: %+v", causes) }()
	testkit.Eventually(t, 2*time.Minute, "the cluster heals", func() bool {
		causes = c.causes(t)
		return len(causes) == 0 && c.impaired(t) == nil
	})
}

// answersPromptly checks that a server's metrics and status do not wait for its disk.
func answersPromptly(t *testing.T, s *cluster.Server) {
	t.Helper()
	began := time.Now()
	status, _, err := s.Get(t.Context(), "/metrics")
	if took := time.Since(began); err != nil || status != http.StatusOK || took > 2*time.Second {
		t.Errorf("/metrics: status %d after %v: %v", status, took, err)
	}
	if text := cli(t, s, "status"); strings.Contains(text, "is down") {
		t.Errorf("the heartbeats have stopped:\n%s", text)
	}
}

// steadyLoad writes durably to each of the six extent groups in turn.
func steadyLoad() rig.Load {
	return rig.Load{Offsets: []int64{0, 4 * mib, 8 * mib, 12 * mib, 16 * mib, 20 * mib}, Rate: 50, Durable: true}
}
