package compat

import (
	_ "embed"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/release"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/compat/internal/surface"
)

//go:embed testdata/commands.txt
var commandList string

// cliVolatile lists what depends on the run, the build or the wording. Every other field must have
// the value that the release printed. TestJSONTypes covers the fields that are skipped here.
var cliVolatile = surface.Volatile{
	Value: []string{
		"id", "volume_id", "uri", "socket_uri", "other_uris", "created_at", "taken_at", "seen_at", "time",
		"index", "applied_index", "term", "leader", "role", "generation", "opened", "available", "healthy",
		"version", "go", "feature_level", "message", "endurance", "started_at", "finished_at",
		"from", "live", "reserved", "reclaimable", "free",
	},
	Presence: []string{"used", "exclusive", "conditions", "causes", "latency", "disk_latency", "ordinal"},
}

// jobKey matches the part of a job's consumer name that differs from run to run.
var jobKey = regexp.MustCompile(`("gabion-[a-z]+)-[0-9a-f-]{8,}"`)

// commandEvent matches the events that a command of the script always records. The cluster's own
// events depend on timing: a scrub may finish before its cancellation, and a busy node may be marked
// down. TestEventTypes covers the names of those types.
var commandEvent = regexp.MustCompile(`(?m)^.*"type":"(VolumeCreated|VolumeResizeRequested|VolumeDeleted|CutRequested|Attached|NodeCordoned|DiskTypeChanged)".*$`)

func TestEveryCommandIsRun(t *testing.T) {
	for _, command := range newest.probe.get(t).Root.Leaves() {
		runs := func(line string) bool { return strings.HasPrefix(strings.TrimPrefix(line, "! ")+" ", command+" ") }
		if command != "csi await-turn" && !strings.HasPrefix(command, "completion ") && !slices.ContainsFunc(release.Entries(commandList), runs) {
			t.Errorf("add `%s` to testdata/commands.txt", command)
		}
	}
}

// observeCLI runs testdata/commands.txt with the CLI of a build.
func (c *testCluster) observeCLI(t *testing.T, b *build) surface.Surface {
	db := c.create(t, "db", "--replicas", "3", "--rack", "r1")
	conn := db.dial(t, c.servers[0])
	testkit.Check(t, errors.Join(conn.WriteDurable(make([]byte, blockSize), 0), conn.Close()))
	db.waitInSync(t)
	c.waitForHeartbeats(t)
	disks, err := c.api.ListDisks(bounded(t), &metapb.ListDisksRequest{})
	testkit.Check(t, err)
	variables := strings.NewReplacer("$DISK", disks.GetDisks()[0].GetId(), "$DIR", tempDir(t))

	s := surface.Surface{}
	for _, entry := range release.Entries(commandList) {
		line, mustFail := strings.CutPrefix(entry, "! ")
		name := "`gabion " + line + "`"
		out, err := c.cliOf(t, b).CLI(bounded(t), strings.Fields(variables.Replace(line))...)
		s[name+" exit code"] = fmt.Sprint(cluster.ExitCode(err))
		if strings.HasPrefix(line, "events") {
			out = strings.Join(commandEvent.FindAllString(out, -1), "\n")
		}
		switch {
		case mustFail && err == nil:
			t.Errorf("%s succeeded", name)
		case !mustFail && err != nil:
			t.Error(err)
		case strings.HasSuffix(line, " json"):
			testkit.Check(t, s.AddJSON(name, jobKey.ReplaceAllString(out, `$1"`), cliVolatile))
		}
	}
	return s
}

// waitForHeartbeats waits until the leader has heard from every node. Until then a new leader omits
// seen_at.
func (c *testCluster) waitForHeartbeats(t *testing.T) {
	testkit.Succeeds(t, timeout, func() error {
		r, err := c.api.ListNodes(bounded(t), &metapb.ListNodesRequest{})
		for _, n := range r.GetNodes() {
			if n.GetSeenAt() == 0 {
				return fmt.Errorf("the leader has not heard from node %s", n.GetName())
			}
		}
		return err
	})
}

// lacks reports whether a command line runs a command that was added after the build.
func (b *build) lacks(t *testing.T, line string) bool {
	runs := func(command string) bool { return strings.HasPrefix(line+" ", command+" ") }
	return slices.ContainsFunc(current.probe.get(t).Root.Leaves(), runs) && !slices.ContainsFunc(b.probe.get(t).Root.Leaves(), runs)
}
