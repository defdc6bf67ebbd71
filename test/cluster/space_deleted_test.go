package cluster_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func retainingServer(t *testing.T, flags ...string) *cluster.Server {
	flags = append(flags, "--extent-size", "4MiB", "--default-replicas", "1", "--fault-injection")
	s := layout(t, cluster.Options{Disks: []string{rig.Mount(t, "xfs", 400*mib)}, Flags: flags})
	ready(t, s)
	return s
}

// retainingSite starts servers with 231 MiB of space each. An extent group
// has 128 MiB.
func retainingSite(t *testing.T, servers int, flags ...string) *site {
	spec := siteSpec(servers, rig.SmallestXFS)
	spec.Flags, spec.BootstrapFlags = flags, []string{"--extent-size", "8MiB", "--default-replicas", "1"}
	return &site{rig.Start(t, spec)}
}

// createFilled creates a detached volume full of noise. Its first replica is on s.
func createFilled(t *testing.T, s *cluster.Server, name string, mebibytes int, flags ...string) {
	t.Helper()
	r := connect(t, s, volume(t, s, name, fmt.Sprint(mebibytes, "MiB"), append(flags, "--durability", "flush")...))
	writeNoise(t, r, 1, 0, int64(mebibytes)*mib)
	testkit.Check(t, r.Close())
	cli(t, s, "detach", name)
}

func verifyFilled(t *testing.T, s *cluster.Server, name string) {
	t.Helper()
	verifyNoise(t, connect(t, s, testkit.Must(s.Attach(t.Context(), name))), 1, 0, show(t, s, name).Size)
}

// deletedOn returns the ids of the disks of each deleted volume, by its former name.
func deletedOn(t *testing.T, s *cluster.Server) map[string][]string {
	r, disks := testkit.Must(api(t, s).ListVolumes(t.Context(), &metapb.ListVolumesRequest{Deleted: true, Health: true})), map[string][]string{}
	for i, vol := range r.Volumes {
		disks[vol.Deletion.Name] = r.Health[i].DiskIds
	}
	return disks
}

// The disk holds only one of the two volumes, and the second fails a write that finds no room.
func TestDeletedVolumeAndItsSnapshotsYieldToWrites(t *testing.T) {
	t.Parallel()
	s := retainingServer(t)
	write := func(name string) { createFilled(t, s, name, 180, "--on-full", "error") }
	write("old")
	cli(t, s, "volume", "set", "old", "--snapshot-schedule", "2s")
	testkit.Eventually(t, timeout, "a scheduled snapshot", func() bool { return len(snapshotNames(t, s, "old")) > 0 })
	testkit.Succeeds(t, timeout, func() error { // refused while a snapshot is pending
		_, err := s.CLI(t.Context(), "volume", "delete", "old")
		return err
	})
	mentions(t, cli(t, s, "volume", "deleted"), "old")
	write("new")
	mentions(t, cli(t, s, "events"), "VolumePurged")
}

func TestDeleteRetentionFlagOverridesTheDay(t *testing.T) {
	t.Parallel()
	for period, retained := range map[string]bool{"0": false, "2s": true} {
		s := retainingServer(t, "--delete-retention", period)
		cli(t, s, "volume", "create", "db", "--size", "4MiB")
		if out := cli(t, s, "volume", "delete", "db"); strings.Contains(out, "undelete") != retained {
			t.Errorf("with a period of %s: %s", period, out)
		}
		testkit.Eventually(t, timeout, "the volume is purged", func() bool { return strings.Contains(cli(t, s, "events"), "VolumeDeleted") })
	}
}

// One disk of three is 93% full. Only the replica of "big" there can relieve it.
func TestNearlyFullDiskKeepsTheUndo(t *testing.T) {
	t.Parallel()
	c := retainingSite(t, 3)
	s := c.Servers[0]
	release := leaveAvailable(t, s, 0.18)
	createFilled(t, s, "small", 1, "--replicas", "3")
	createFilled(t, s, "big", 24, "--replicas", "3")
	testkit.Eventually(t, time.Minute, "a disk is nearly full", func() bool { return strings.Contains(cli(t, s, "status"), "is nearly full") })
	cli(t, s, "volume", "delete", "small")
	cli(t, s, "volume", "delete", "big")
	testkit.Eventually(t, time.Minute, "big loses a replica", func() bool { return len(deletedOn(t, s)["big"]) == 2 })
	c.awaitHealthy(t)
	if left := deletedOn(t, s); len(left["small"]) != 3 {
		t.Errorf("the deleted volumes are on %v", left)
	}
	release()
	testkit.Eventually(t, time.Minute, "big gets its replica back", func() bool { return len(deletedOn(t, s)["big"]) == 3 })
	cli(t, s, "volume", "undelete", "big")
	c.awaitHealthy(t)
	c.AwaitInSync(t, "big", 3)
	verifyFilled(t, s, "big")
}

// Each disk has 28% live and 42% deleted data.
func TestVacateTakesTheSpaceOfOneDeletedVolume(t *testing.T) {
	t.Parallel()
	c := retainingSite(t, 3)
	n1 := c.Servers[0]
	cli(t, n1, "rebalance", "pause")
	for _, s := range c.Servers {
		createFilled(t, s, "live-"+s.Node, 64)
		createFilled(t, s, "old-"+s.Node, 96, "--rack", s.Rack)
	}
	cli(t, n1, "volume", "delete", "old-n1")
	testkit.Must(api(t, n1).SetDeparture(t.Context(), &metapb.SetDepartureRequest{Node: "n1", Departure: &metapb.Departure{Stage: metapb.Departure_STOPPING}}))
	namedBy(t, n1, "Drain", "n1", "cannot be vacated")
	cli(t, n1, "volume", "delete", "old-n2")
	cli(t, n1, "volume", "delete", "old-n3")
	cli(t, n1, "rebalance", "resume")
	cli(t, n1, "node", "vacate", "n1", "--timeout", "1m")
	c.awaitHealthy(t)
	if left := deletedOn(t, n1); len(left) == 0 {
		t.Errorf("the deleted volumes are on %v", left)
	}
	verifyFilled(t, n1, "live-n1")
}

// A deleted volume fills 80% of the only spare disk.
func TestRebuildTakesTheSpaceOfADeletedVolume(t *testing.T) {
	t.Parallel()
	c := retainingSite(t, 3, "--rebuild-after", "3s")
	n1, n2, n3 := c.Servers[0], c.Servers[1], c.Servers[2]
	cli(t, n1, "rebalance", "pause")
	cli(t, n1, "node", "cordon", "n3")
	createFilled(t, n1, "v", 64, "--replicas", "2")
	cli(t, n1, "node", "uncordon", "n3")
	createFilled(t, n2, "stranded", 1)
	createFilled(t, n3, "old", 184)
	cli(t, n1, "volume", "delete", "stranded")
	cli(t, n1, "volume", "delete", "old")
	c.AwaitVoters(t)
	n2.Kill()
	testkit.Eventually(t, time.Minute, "v is rebuilt", func() bool { return c.nodesInSync(t) == "n1 n3" })
	if left := deletedOn(t, n1); len(left) != 1 || left["stranded"] == nil {
		t.Errorf("the deleted volumes are on %v", left)
	}
	asAdvised(t, n1, cliRefuses(t, n1, 1, "node", "remove", "n2"), "volume purge")
	cli(t, n1, "node", "remove", "n2")
	verifyFilled(t, n1, "v")
}

func TestPreallocatedVolumeCanBeCreatedAgain(t *testing.T) {
	t.Parallel()
	c := retainingSite(t, 1)
	s := c.Servers[0]
	service, ask := api(t, s), &metapb.GetCapacityRequest{Policy: &metapb.Policy{Preallocate: new(true)}}
	empty := testkit.Must(service.GetCapacity(t.Context(), ask)).Available
	for range 2 {
		writeNoise(t, connect(t, s, volume(t, s, "db", "120MiB", "--preallocate")), 1, 0, mib)
		awaitPreallocated(t, "db", s)
		cli(t, s, "detach", "db")
		cli(t, s, "volume", "delete", "db")
		if room := testkit.Must(service.GetCapacity(t.Context(), ask)).Available; room < empty-8*mib {
			t.Errorf("the capacity is %d bytes, and was %d", room, empty)
		}
	}
	c.awaitHealthy(t)
}

func TestKeptSnapshotYieldsToAPreallocatedVolume(t *testing.T) {
	t.Parallel()
	s := retainingSite(t, 1).Servers[0]
	r := connect(t, s, volume(t, s, "db", "32MiB", "--preallocate", "--on-full", "error"))
	writeNoise(t, r, 1, 0, 32*mib)
	awaitPreallocated(t, "db", s)
	keepSnapshot(t, s, "db", "kept")
	exhaust(t, s)
	writeNoise(t, r, 2, 0, 32*mib)
	verifyNoise(t, r, 2, 0, 32*mib)
}
