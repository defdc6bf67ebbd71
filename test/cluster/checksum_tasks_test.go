package cluster_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func awaitVolumeEvent(t *testing.T, s *cluster.Server, kind, name string) {
	t.Helper()
	took := testkit.Eventually(t, time.Minute, "an event "+kind+" about "+name, func() bool {
		return slices.ContainsFunc(eventsOf(t, s, kind), func(e event) bool { return e.Volume == name })
	})
	t.Logf("%s of %s after %v", kind, name, took)
}

// No client reads, and no scrub runs. Without reflink, a clone reads all its blocks.
func TestDamageThatATaskMeetsIsRepaired(t *testing.T) {
	t.Parallel()
	spec := siteSpec(3)
	spec.Disks = []rig.Disk{{FS: "ext4", Size: 300 * mib}}
	r := &racks{Cluster: rig.Start(t, spec)}
	n1, n3 := r.Servers[0], r.Servers[2]
	r.AwaitVoters(t)
	overwriteAfter := func(v *specimen, snapshot string) {
		cli(t, n1, "snapshot", "create", v.name, snapshot)
		conn := connect(t, n1, v.uris)
		testkit.Check(t, errors.Join(conn.write(0, page('n')), conn.flush(), conn.disconnect()))
	}

	merged := r.specimen(t, n1, "merged", mib)
	cli(t, n1, "snapshot", "create", "merged", "heir")
	overwriteAfter(merged, "deleted")
	merged.corruptSaved(t, n3, 0)
	cli(t, n1, "snapshot", "delete", "deleted")

	saved := r.specimen(t, n1, "saved", mib)
	saved.corrupt(t, n3, 0)
	overwriteAfter(saved, "before")

	attached := r.specimen(t, n1, "attached", mib)
	attached.corrupt(t, n3, 0)
	cli(t, n1, "volume", "create", "clone", "--from", "attached")

	for _, name := range []string{"heir", "before", "attached", "clone"} {
		awaitVolumeEvent(t, n1, "BlocksRepaired", name)
	}
	attached.verifyImages(t, n3)

	alone := r.specimen(t, n3, "only", mib, "--replicas", "1")
	alone.corrupt(t, n3, 0)
	overwriteAfter(alone, "lost")
	awaitVolumeEvent(t, n1, "BlocksLost", "lost")

	testkit.Check(t, errors.Join(n3.Stop(), os.RemoveAll(filepath.Join(n3.Disks[0], "snapshots"))))
	ready(t, n3)
	awaitVolumeEvent(t, n1, metadata.MemberJoined, "heir")
	awaitVolumeEvent(t, n1, metadata.MemberJoined, "before")
	testkit.Eventually(t, time.Minute, "the status names the cause", func() bool {
		return strings.Contains(strings.Join(strings.Fields(cli(t, n1, "status")), " "), "the snapshot is lost: delete it")
	})
	cli(t, n1, "snapshot", "delete", "lost")
	(&site{r.Cluster}).awaitHealthy(t)
}
