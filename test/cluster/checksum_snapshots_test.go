package cluster_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
)

// Nothing else opens the snapshots, so only the disk's report can start their resyncs.
func TestSnapshotsOfADamagedImageAreRebuilt(t *testing.T) {
	t.Parallel()
	l, names := newLineage(t, mib), []string{"s1", "s2"}
	n1, n3 := l.Servers[0], l.Servers[2]
	for _, name := range names {
		l.snapshot(t, "v", name)
		testkit.Check(t, l.write("v", 0, lineageBlock))
	}
	l.snapshot(t, "s1", "nested")
	names = append(names, "nested")
	testkit.Check(t, n3.Stop())
	testkit.Check(t, os.Remove(filepath.Join(n3.Disks[0], "volumes", l.members["v"].id, "head.idx")))
	ready(t, n3)
	for _, name := range names {
		testkit.Eventually(t, time.Minute, name+" is rebuilt", func() bool {
			return slices.ContainsFunc(eventsOf(t, n1, metadata.MemberJoined), func(e event) bool { return e.Volume == name })
		})
		if repaired := scrubVolume(t, n1, name); repaired > 0 {
			t.Errorf("a scrub repaired %d blocks of %s", repaired, name)
		}
	}
}

func TestSnapshotOfATruncatedImageIsRepaired(t *testing.T) {
	t.Parallel()
	l := newLineage(t, mib)
	n1, n3 := l.Servers[0], l.Servers[2]
	l.snapshot(t, "v", "s")
	testkit.Check(t, n3.Stop())
	testkit.Check(t, os.Truncate(filepath.Join(n3.Disks[0], "volumes", l.members["v"].id, "head.img"), 0))
	ready(t, n3)
	testkit.Eventually(t, time.Minute, "the snapshot is repaired", func() bool {
		return slices.ContainsFunc(eventsOf(t, n1, "BlocksRepaired"), func(e event) bool { return e.Volume == "s" })
	})
}
