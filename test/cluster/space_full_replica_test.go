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
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// exhaust takes every free block of a server's first disk, as another program could.
func exhaust(t *testing.T, s *cluster.Server) (release func()) {
	t.Helper()
	stuff(t, s.Disks[0])
	return func() { testkit.Check(t, os.Truncate(ballast(s.Disks[0]), 0)) }
}

// nodesInSync names the nodes with in-sync replicas of volume v, such as "n1 n3".
func (c *site) nodesInSync(t *testing.T) string {
	t.Helper()
	v, err := api(t, c.Servers[0]).GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: "v"}})
	testkit.Check(t, err)
	var nodes []string
	for i, m := range v.Replicas {
		if m.State == metapb.Replica_IN {
			nodes = append(nodes, v.Places[i].Node)
		}
	}
	slices.Sort(nodes)
	return strings.Join(nodes, " ")
}

// partlyWritten starts three servers and writes 8 MiB of a volume v, whose primary is n1.
func partlyWritten(t *testing.T, flags ...string) (*site, *racks, *raw) {
	t.Helper()
	c := &site{rig.Start(t, siteSpec(3, rig.SmallestXFS))}
	u := volume(t, c.Servers[0], "v", "192MiB", append(flags, "--replicas", "3", "--durability", "flush", "--rack", "r1")...)
	r := connect(t, c.Servers[0], u)
	writeNoise(t, r, 1, 0, 8*mib)
	return c, &racks{c.Cluster, u}, r
}

// With nowhere to move, a full replica is marked out, and resyncs when its disk has room.
func TestH67FullReplicaIsMarkedOut(t *testing.T) {
	t.Parallel()
	for _, k := range []struct {
		name, onFull, rest string
		server             int
		from               int64
	}{
		{"local write", "wait", "n2 n3", 0, 56 * mib},
		{"remote write", "error", "n1 n2", 2, 56 * mib},
		{"allocation", "error", "n1 n2", 2, 64 * mib},
	} {
		t.Run(k.name, func(t *testing.T) {
			c, v, r := partlyWritten(t, "--on-full", k.onFull)
			release := exhaust(t, c.Servers[k.server])
			writeNoise(t, r, 1, k.from, 72*mib)
			testkit.Eventually(t, time.Minute, "the leader knows that the disk is full", func() bool {
				return strings.Contains(cli(t, c.Servers[0], "events"), "DiskFull")
			})
			writeNoise(t, r, 1, 128*mib, 132*mib)
			if got := c.nodesInSync(t); got != k.rest {
				t.Fatalf("in sync: %s, want %s", got, k.rest)
			}
			release()
			t.Log("resynced after", v.whole(t))
			v.identical(t)
			verifyNoise(t, r, 1, k.from, 72*mib)
			if events := cli(t, c.Servers[0], "events"); strings.Count(events, "MemberLeft") != 1 {
				t.Errorf("the replica was not marked out exactly once:\n%s", events)
			}
		})
	}
}

// A volume fills its smallest disk. Trimming it frees that disk too, although the replica is out.
func TestH67TrimReachesAFullReplica(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, siteSpec(2, 2*rig.SmallestXFS))}
	c.AddWith(t, cluster.Options{Disks: []string{rig.Mount(t, "xfs", rig.SmallestXFS)}})
	u := volume(t, c.Servers[0], "v", "256MiB", "--replicas", "3", "--durability", "flush")
	r := connect(t, c.Servers[0], u)
	writeNoise(t, r, 1, 64*mib, 256*mib)
	writeNoise(t, r, 1, 0, 64*mib) // the resync meets the missing data before the trimmed range
	if got := c.nodesInSync(t); got != "n1 n2" {
		t.Fatalf("in sync: %s", got)
	}
	testkit.Check(t, r.trim(128*mib, 128*mib))
	v := racks{c.Cluster, u}
	t.Log("resynced after", v.whole(t))
	v.identical(t)
	verifyNoise(t, r, 1, 0, 128*mib)
}

// A replica moves off a disk without a free block, and even on-full=error sees no error.
func TestH67FullReplicaMoves(t *testing.T) {
	t.Parallel()
	c, _, r := partlyWritten(t, "--on-full", "error")
	cli(t, c.Servers[0], "rebalance", "pause") // only the waiting write may cause the move
	c.Add(t)
	cli(t, c.Servers[0], "snapshot", "create", "v", "s")
	exhaust(t, c.Servers[0])
	full := fileSystemUsed(t, c.Servers[0].Disks[0])
	writeNoise(t, r, 1, 8*mib, 72*mib)
	if got := c.nodesInSync(t); got != "n2 n3 n4" {
		t.Errorf("in sync: %s", got)
	}
	if events := cli(t, c.Servers[0], "events"); strings.Contains(events, "MemberLeft") {
		t.Errorf("a replica was marked out:\n%s", events)
	}
	verifyNoise(t, r, 1, 0, 72*mib)
	testkit.Eventually(t, time.Minute, "the full disk has deleted the volume and its snapshot", func() bool {
		return fileSystemUsed(t, c.Servers[0].Disks[0]) <= full-7*mib
	})
}

// With two of three disks full, no replica is marked out and on-full decides. A change of that
// policy reaches the write that already waits, and the replicas' descriptions.
func TestH67TwoFullReplicasStayIn(t *testing.T) {
	t.Parallel()
	c, v, r := partlyWritten(t, "--on-full", "wait")
	s := c.Servers[0]
	release := []func(){exhaust(t, c.Servers[1]), exhaust(t, c.Servers[2])}
	written := make(chan error, 1)
	go func() { written <- r.write(8*mib, noise(1, 8*mib, mib)) }()
	testkit.Eventually(t, time.Minute, "the write waits", func() bool { return waitsForSpace(t, s) })
	cli(t, s, "volume", "set", "v", "--on-full", "error")
	if err := <-written; !errors.Is(err, eNoSpace) {
		t.Fatalf("the write returned %v, want ENOSPC", err)
	}
	if got := c.nodesInSync(t); got != "n1 n2 n3" {
		t.Errorf("in sync: %s", got)
	}
	v.identical(t)
	for _, f := range release {
		f()
	}
	testkit.Eventually(t, time.Minute, "volume.json has the new policy", func() bool {
		text, err := os.ReadFile(filepath.Join(c.Servers[2].Disks[0], "volumes", v.uris.VolumeID(), "volume.json"))
		return err == nil && strings.Contains(string(text), `"error"`)
	})
	writeNoise(t, r, 1, 8*mib, 16*mib)
	verifyNoise(t, r, 1, 0, 16*mib)
}
