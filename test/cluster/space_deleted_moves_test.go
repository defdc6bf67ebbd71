package cluster_test

import (
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// diskOfNode returns the first disk of a server.
func diskOfNode(t *testing.T, s *cluster.Server) *metapb.Disk {
	disks := testkit.Must(api(t, s).ListDisks(t.Context(), &metapb.ListDisksRequest{})).Disks
	return disks[slices.IndexFunc(disks, func(d *metapb.Disk) bool { return d.Node == s.Node })]
}

// All three machines are exchanged, as in "Replace a node" of docs/operate/cluster.md.
func TestDeletedVolumesSurviveTheReplacementOfAllNodes(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, rig.Spec{Servers: 3, BootstrapFlags: []string{"--extent-size", "1MiB"}})}
	c.AwaitVoters(t)
	for name, replicas := range map[string]string{"single": "1", "triple": "3"} {
		createFilled(t, c.Servers[0], name, 20, "--replicas", replicas)
		cli(t, c.Servers[0], "volume", "delete", name)
	}
	for i, s := range c.Servers {
		other := c.Servers[(i+1)%3]
		mentions(t, cli(t, other, "node", "vacate", s.Node, "--timeout", "2m"), "can stop")
		testkit.Check(t, s.Stop())
		erase(t, s, "data", "disk")
		testkit.Succeeds(t, time.Minute, func() error { // once the server counts as down
			_, err := other.CLI(t.Context(), "node", "readmit", s.Node)
			return err
		})
		s.Join = other.MetadataAddress()
		ready(t, s)
		c.awaitHealthy(t)
	}
	for _, name := range []string{"single", "triple"} {
		cli(t, c.Servers[0], "volume", "undelete", name)
		c.awaitHealthy(t)
		verifyFilled(t, c.Servers[0], name)
	}
}

func TestDiskRemovalGuardsADeletedVolume(t *testing.T) {
	t.Parallel()
	c := retainingSite(t, 3)
	n1, n3 := c.Servers[0], c.Servers[2]
	createFilled(t, n3, "single", 4, "--rack", n3.Rack)
	createFilled(t, n3, "triple", 4, "--replicas", "3")
	cli(t, n3, "volume", "delete", "single")
	cli(t, n3, "volume", "delete", "triple")
	disk := diskOfNode(t, n3).Id
	refusal := cliRefuses(t, n1, 1, "disk", "remove", disk)
	mentions(t, refusal, "single.deleted-", "triple.deleted-")
	asAdvised(t, n1, refusal, "disk drain", "--timeout", "1m")
	cli(t, n1, "disk", "remove", disk)
	c.awaitHealthy(t)
	if left := deletedOn(t, n1); len(left["single"]) != 1 || len(left["triple"]) != 2 { // there is no spare for a third
		t.Errorf("the deleted volumes are on %v", left)
	}
	for _, name := range []string{"single", "triple"} {
		cli(t, n1, "volume", "undelete", name)
		verifyFilled(t, n1, name)
	}
}

func TestDeletedVolumeWithoutAReachableReplica(t *testing.T) {
	t.Parallel()
	c := retainingSite(t, 3)
	n1, n3 := c.Servers[0], c.Servers[2]
	createFilled(t, n3, "single", 4, "--rack", n3.Rack)
	cli(t, n3, "volume", "delete", "single")
	c.AwaitVoters(t)
	n3.Kill()
	testkit.Eventually(t, time.Minute, "the list promises nothing", func() bool {
		return strings.Contains(cli(t, n1, "volume", "deleted"), "no replica is reachable")
	})
	mentions(t, cliRefuses(t, n1, 1, "volume", "undelete", "single"), "is undeleted, but", "no reachable in-sync replica")
	cli(t, n1, "volume", "delete", "single")
	cli(t, n1, "node", "drain", "n3", "--wait", "--timeout", "1m")
	asAdvised(t, n1, cliRefuses(t, n1, 1, "node", "remove", "n3"), "volume purge")
	cli(t, n1, "node", "remove", "n3")
}

// The disks are 91, 91 and 97% full, of which the deleted volume has 7%.
func TestLastCopyStaysOnTheEmptiestDisk(t *testing.T) {
	t.Parallel()
	c := retainingSite(t, 3)
	s := c.Servers[0]
	createFilled(t, s, "old", 16, "--replicas", "3")
	fill := func(levels ...float64) {
		for i, s := range c.Servers {
			var fs syscall.Statfs_t
			testkit.Check(t, syscall.Statfs(s.Disks[0], &fs))
			f := testkit.Must(os.CreateTemp(s.Disks[0], "filler"))
			size := int64(fs.Bavail)*fs.Bsize - int64((1-levels[i])*float64(diskOfNode(t, s).Capacity))
			testkit.Check(t, syscall.Fallocate(int(f.Fd()), 0, 0, size))
			testkit.Check(t, f.Close())
		}
		testkit.Eventually(t, time.Minute, "all disks are nearly full", func() bool {
			return !slices.ContainsFunc(c.Servers, func(s *cluster.Server) bool {
				d := diskOfNode(t, s)
				return d.Available > d.Capacity/10
			})
		})
	}
	fill(0.915, 0.91, 0.975)
	cli(t, s, "volume", "delete", "old")
	testkit.Eventually(t, time.Minute, "one replica is left", func() bool { return len(deletedOn(t, s)["old"]) == 1 })
	if left, emptiest := deletedOn(t, s)["old"], diskOfNode(t, c.Servers[1]).Id; left[0] != emptiest {
		t.Fatalf("the last copy is on %s, and the emptiest disk is %s", left, emptiest)
	}
	testkit.Eventually(t, time.Minute, "the fullest disk has freed its replica", func() bool {
		return diskOfNode(t, c.Servers[2]).State == metapb.Disk_ONLINE
	})
	createFilled(t, s, "new", 7, "--replicas", "3")
	cli(t, s, "volume", "undelete", "old")
	verifyFilled(t, s, "old")
	if events := eventsOf(t, s, "ReplicaReclaimed"); len(events) != 2 {
		t.Errorf("the replicas that yielded: %v", events)
	}
}
