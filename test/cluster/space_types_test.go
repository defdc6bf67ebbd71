package cluster_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func TestAddedHDDsSlowNoVolumeDown(t *testing.T) {
	t.Parallel()
	spec := siteSpec(3, rig.SmallestXFS)
	spec.Flags = []string{"--disk-type", "nvme"}
	hdds := []string{rig.Mount(t, "xfs", 1<<30), rig.Mount(t, "xfs", 1<<30), rig.Mount(t, "xfs", 1<<30)}
	c := rig.Start(t, spec)
	n1, n3 := c.Servers[0], c.Servers[2]
	for i := range 4 {
		createFilled(t, n1, fmt.Sprint("old", i), 16, "--replicas", "3")
	}
	for i, s := range c.Servers {
		cli(t, n1, "disk", "add", s.Node, hdds[i], "--type", "hdd")
	}
	for i := range 4 {
		createFilled(t, n1, fmt.Sprint("new", i), 1, "--replicas", "3")
	}
	cli(t, n1, "status", "--check")

	// Redundancy comes first, and the volumes return when they can.
	cli(t, n1, "disk", "drain", "n3:"+n3.Disks[0], "--wait")
	adviceOf(t, n1, "MixedDiskTypes", `returns to type "nvme"`)
	mentions(t, cli(t, n1, "status", "--all"), "8 volumes are on several types of disk", "volume old0: Its replicas are on several types of disk (hdd, nvme)")
	mentions(t, cli(t, n1, "volume", "show", "new0"), "wait for the slowest", "--type hdd")
	cli(t, n1, "disk", "drain", "n3:"+n3.Disks[0], "--undo")
	awaitHealth(t, n1)
	verifyFilled(t, n1, "old0")
	events := cli(t, n1, "events", "--raw", "--type", "CopyMoved")
	for _, hdd := range hdds[:2] {
		if n := used(t, hdd+"/volumes"); n > mib || strings.Contains(events, hdd) {
			t.Errorf("the HDD %s has had replicas, and holds %d bytes:\n%s", hdd, n, events)
		}
	}
}

func TestAdviceNamesTheVolumeThatFilledADisk(t *testing.T) {
	t.Parallel()
	hdd := rig.Mount(t, "xfs", 1<<30)
	s := retainingServer(t, "--disk-type", "nvme")
	createFilled(t, s, "db", 4)
	createFilled(t, s, "staging", 192)
	cli(t, s, "disk", "add", s.Node, hdd, "--type", "hdd")
	leaveFree(t, s.Disks[0], 1)
	next := adviceOf(t, s, "DiskFull", "room for volume staging")
	mentions(t, cli(t, s, "volume", "show", "db"), "Volume staging takes the most")
	cli(t, s, "volume", "create", "thin", "--size", "1MiB", "--type", "nvme")
	asAdvised(t, s, next, "volume set")
	awaitHealth(t, s)
	verifyFilled(t, s, "staging")
	mentions(t, cli(t, s, "volume", "show", "db"), s.Disks[0])
}

func TestThinVolumeIsCreatedWhileAFullDiskReclaims(t *testing.T) {
	t.Parallel()
	s := retainingServer(t)
	createFilled(t, s, "old", 48)
	cli(t, s, "volume", "delete", "old")
	leaveFree(t, s.Disks[0], 1)
	testkit.Eventually(t, time.Minute, "the disk has been full", func() bool { return strings.Contains(cli(t, s, "events"), "DiskFull") })
	createFilled(t, s, "new", 1)
	verifyFilled(t, s, "new")
}

// withBlankThird readmits the third of three servers with a blank disk, at a new path if one is
// given. The operator has labelled the old disks, and volume v asks for that type.
func withBlankThird(t *testing.T, paths ...string) (n1 *cluster.Server) {
	c, n1, n3 := withDeadThird(t, "0")
	for _, s := range c.Servers {
		cli(t, n1, "disk", "set", s.Node+":"+s.Disks[0], "--type", "nvme")
	}
	cli(t, n1, "volume", "set", "v", "--type", "nvme")
	erase(t, n3, "data", "disk")
	asAdvised(t, n1, adviceOf(t, n1, "NodeDown", ""), "node readmit")
	if paths != nil {
		n3.Disks = paths
	}
	ready(t, n3)
	return n1
}

func TestReadmittedServerKeepsItsDiskTypes(t *testing.T) {
	t.Parallel()
	awaitHealth(t, withBlankThird(t))
}

func TestAdviceForARebuildThatATypeBlocks(t *testing.T) {
	t.Parallel()
	t.Run("label the disk", func(t *testing.T) {
		t.Parallel()
		n1 := withBlankThird(t, tempDir(t))
		asAdvised(t, n1, adviceOf(t, n1, "DiskFailed", "the empty disk n3:"), "disk set")
		awaitHealth(t, n1)
	})
	t.Run("allow any type", func(t *testing.T) {
		t.Parallel()
		n1 := withBlankThird(t, tempDir(t))
		asAdvised(t, n1, adviceOf(t, n1, "DiskFailed", "--type any"), "volume set")
		asAdvised(t, n1, adviceOf(t, n1, "MixedDiskTypes", "like the others"), "disk set")
		awaitHealth(t, n1)
	})
}

// An extent group has 4 MiB, so that the status soon has an estimate.
func TestAdviceForADrainAtItsRateLimit(t *testing.T) {
	t.Parallel()
	spare := rig.Mount(t, "xfs", rig.SmallestXFS)
	s := start(t, "--extent-size", "256KiB", "--default-replicas", "1")
	createFilled(t, s, "v", 96)
	cli(t, s, "rebalance", "limit", "1MiB")
	cli(t, s, "disk", "add", s.Node, spare)
	cli(t, s, "disk", "drain", s.Node+":"+s.Disks[0])
	asAdvised(t, s, adviceOf(t, s, "Drain", "The limit of 1MiB/s sets the pace"), "rebalance limit")
	adviceOf(t, s, "DiskEmpty", "")
}
