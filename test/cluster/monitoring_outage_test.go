package cluster_test

import (
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// shownCause holds the fields of a cause in `status -o json` that tests use.
type shownCause struct {
	Kind    string `json:"kind"`
	Object  string `json:"object"`
	Volumes int    `json:"volumes"`
	Blocked int    `json:"blocked_volumes"`
}

// awaitCauses waits until the status has exactly these causes, and at least so many conditions.
func awaitCauses(t *testing.T, at *cluster.Server, conditions int, want ...shownCause) {
	t.Helper()
	var status struct {
		Causes     []shownCause `json:"causes"`
		Conditions []struct{}   `json:"conditions"`
	}
	defer func() { t.Logf("%d conditions have the causes %+v", len(status.Conditions), status.Causes) }()
	testkit.Eventually(t, 3*time.Minute, "the status has the expected causes", func() bool {
		status.Causes = nil
		testkit.Check(t, json.Unmarshal([]byte(cli(t, at, "status", "-o", "json")), &status))
		return slices.Equal(status.Causes, want) && len(status.Conditions) >= conditions
	})
}

// fitsOnAScreen checks that the status is short, and that its first problem is a node's outage. It
// waits for the number of problems, because a slow handover adds one for a moment.
func fitsOnAScreen(t *testing.T, at, down *cluster.Server, problems string) {
	t.Helper()
	var text string
	testkit.Eventually(t, time.Minute, "the status has "+problems, func() bool {
		text = cli(t, at, "status")
		return strings.HasPrefix(text, problems)
	})
	t.Log("\n" + text)
	lines := strings.Split(strings.TrimSuffix(text, "\n"), "\n")
	if len(lines) > 25 || !strings.HasPrefix(lines[1], "  ERROR: node "+down.Node+": The node is down") {
		t.Errorf("the status has %d lines, and its first problem is %q", len(lines), lines[1])
	}
	for _, line := range lines {
		if utf8.RuneCountInString(line) > 100 {
			t.Errorf("this line has more than 100 columns: %s", line)
		}
	}
}

// One server of three fails under 1,000 volumes. Enough of them are written meanwhile that their
// primaries have more to report than a heartbeat holds.
func TestMonitoringOutageOfAThousandVolumes(t *testing.T) {
	const volumes, busy = 1000, 300
	r := startWithVolume(t, "24MiB", rig.Spec{})
	n1, n3 := r.Servers[0], r.Servers[2]
	r.AwaitVoters(t)
	all, service := r.volumeUsers(t, volumes), api(t, n1)
	write := func(v *volumeUser) error {
		if err := v.connect(); err != nil {
			return err
		}
		return errors.Join(v.conn.write(0, v.content()), v.conn.disconnect())
	}
	t.Log("writing all volumes took", forAll(t, all, 64, write))
	forAll(t, all[busy:], 32, func(v *volumeUser) error {
		_, err := service.Detach(t.Context(), &metapb.DetachRequest{Volume: &metapb.VolumeRef{Name: v.name}, Node: "host-" + v.name})
		return err
	})
	awaitCauses(t, n1, 0)
	checkPasses := func() bool {
		_, err := n1.CLI(t.Context(), "status", "--check")
		return err == nil
	}
	testkit.Eventually(t, time.Minute, "status --check passes", checkPasses)

	n3.Kill()
	forAll(t, all[:busy], 32, func(v *volumeUser) error {
		v.server = n1
		return write(v)
	})
	outage := shownCause{Kind: "NodeDown", Object: "node n3", Volumes: volumes}
	awaitCauses(t, n1, 100, outage)
	fitsOnAScreen(t, n1, n3, "1 problem")
	mentions(t, cliRefuses(t, n1, 1, "status", "--check"), "not healthy")

	cli(t, n1, "node", "cordon", "n2")
	cli(t, n1, "rebalance", "pause")
	awaitCauses(t, n1, 100, outage, shownCause{Kind: "NodeCordoned", Object: "node n2"}, shownCause{Kind: "RebalancePaused", Object: "cluster"})
	fitsOnAScreen(t, n1, n3, "3 problems")
	cli(t, n1, "node", "uncordon", "n2")
	cli(t, n1, "rebalance", "resume")

	ready(t, n3)
	testkit.Eventually(t, 5*time.Minute, "status --check passes again", checkPasses)
	events := cli(t, n1, "events")
	down, up := strings.Index(events, `node "n3" is down`), strings.LastIndex(events, `node "n3" is up again`)
	if down < 0 || up < down {
		t.Errorf("the events have lost the outage:\n%s", events)
	}
}
