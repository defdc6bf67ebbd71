package cluster_test

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// H38: one replica is out, and the disks of the in-sync replicas are lost. The stale replica is not
// promoted automatically. Once an operator promotes it, it stays authoritative even if a lost disk
// returns.
func TestH38OnlyAnOldCopyIsLeft(t *testing.T) {
	t.Parallel() // it mostly waits
	r := startWithVolume(t, "2GiB", rig.Spec{})
	r.settled(t)
	n1, n2, n3 := r.Servers[0], r.Servers[1], r.Servers[2]
	old, newer := page('a'), page('b')
	conn := connect(t, n1, r.uris)
	testkit.Check(t, conn.write(0, old))
	testkit.Check(t, conn.write(1<<20, old))
	testkit.Check(t, conn.flush())
	n3.Kill()
	testkit.Check(t, conn.write(0, newer)) // answered when n3 is out
	const born = 3 << 29                   // in a part of the volume that n3 never had
	testkit.Check(t, conn.write(born, newer))
	testkit.Check(t, conn.flush())
	testkit.Check(t, conn.Close())
	was, lost := n1.Disks, firstDiskID(t, n1)
	replaceDisks(t, n1, n2)
	ready(t, n3)

	shown := cli(t, n3, "volume", "show", "v")
	if !strings.Contains(shown, "part of the volume has no reachable in-sync replica") || !strings.Contains(cli(t, n3, "status"), "declare-lost") {
		t.Errorf("it is not said that the volume waits:\n%s\n%s", shown, cli(t, n3, "status"))
	}
	disk := diskOf(t, n3)
	if list := asAdvised(t, n3, cli(t, n3, "status"), "volume declare-lost"); !strings.Contains(list, n3.Node+":"+n3.Disks[0]+" ("+disk[:8]+")") || strings.Count(list, "in-sync") != 2 {
		t.Errorf("what is left:\n%s", list)
	}
	if _, err := n3.CLI(t.Context(), "volume", "declare-lost", "v", "--copy", disk, "--yes", "w"); err == nil {
		t.Error("another name was taken for a yes")
	}
	declare := advice.Find(shown, "volume declare-lost")
	if refusal := cliRefuses(t, n3, 1, "disk", "remove", lost); !slices.Equal(advice.Find(refusal, "volume declare-lost"), declare) {
		t.Errorf("the volume suggests %q, but: %s", declare, refusal)
	}
	cli(t, n3, advice.Complete(declare, "--copy", disk, "--yes", "v")...)
	began, got := time.Now(), make([]byte, len(old))
	testkit.Check(t, connect(t, n3, r.uris).read(0, got))
	t.Logf("served %v after it was declared", time.Since(began))
	if !bytes.Equal(got, old) {
		t.Errorf("the old copy has %q, not %q", got[:1], old[:1])
	}
	conn = connect(t, n3, r.uris)
	testkit.Check(t, conn.read(born, got))
	if !bytes.Equal(got, make([]byte, len(got))) {
		t.Errorf("what the copy never had is %q, not zeros", got[:1])
	}
	testkit.Check(t, conn.write(born, old))
	testkit.Check(t, conn.flush())
	if _, err := n3.CLI(t.Context(), "volume", "declare-lost", "v", "--copy", disk, "--yes", "v"); err == nil {
		t.Error("a volume that is served was declared lost")
	}

	n1.Kill()
	n1.Disks = was // it was not lost, after all
	ready(t, n1)
	testkit.Eventually(t, time.Minute, "the disk that returned has caught up", func() bool {
		return metric(t, n3, "gabion_volume_members", `state="in"`) == 2
	})
	image, err := os.Open(filepath.Join(was[0], "volumes", r.uris.VolumeID(), "head.img"))
	testkit.Check(t, err)
	defer image.Close()
	for _, off := range []int64{0, 1 << 20, born} {
		if _, err := image.ReadAt(got, off); err != nil || !bytes.Equal(got, old) {
			t.Errorf("at %d the disk that returned has %q, not %q: %v", off, got[:1], old[:1], err)
		}
	}
}

// replaceDisks restarts servers with empty disks. It stops all of them first, because a primary
// would mark one lost replica stale while it can still reach another.
func replaceDisks(t *testing.T, servers ...*cluster.Server) {
	t.Helper()
	for _, s := range servers {
		s.Kill()
	}
	for _, s := range servers {
		empty := filepath.Join(s.Dir, "replacement")
		testkit.Check(t, os.Mkdir(empty, 0o700))
		s.Disks = []string{empty}
		testkit.Check(t, s.Launch())
	}
	for _, s := range servers {
		testkit.Check(t, s.WaitReady(t.Context()))
	}
}

// diskOf is the id of a server's disk.
func diskOf(t *testing.T, s *cluster.Server) string {
	t.Helper()
	for line := range strings.Lines(cli(t, s, "disk", "list")) {
		if fields := strings.Fields(line); fields[0] == s.Node && fields[1] == s.Disks[0] {
			return fields[6]
		}
	}
	t.Fatalf("node %s has no disk at %s", s.Node, s.Disks[0])
	return ""
}
