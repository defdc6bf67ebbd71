package cluster_test

import (
	"fmt"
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

// awaitBlamed waits until the status gives the error of n3's disk, and calls nothing a resync.
func (c *spared) awaitBlamed(t *testing.T, cause string) {
	t.Helper()
	var status string
	defer func() { t.Log(status) }()
	testkit.Eventually(t, 2*time.Minute, "the status says "+cause, func() bool {
		status = strings.Join(strings.Fields(cli(t, c.Servers[0], "status")), " ")
		return strings.Contains(status, "Disk n3:") && strings.Contains(status, cause) && !strings.Contains(status, "Resyncing")
	})
}

// awaitRedundant waits until a volume has three replicas in sync, and returns their nodes.
func (c *spared) awaitRedundant(t *testing.T, name string) (nodes []string) {
	t.Helper()
	testkit.Eventually(t, 3*time.Minute, name+" is redundant", func() bool {
		v, err := c.service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
		nodes = nil
		for _, p := range v.GetPlaces() {
			if p.GetExtentGroups() > 0 {
				nodes = append(nodes, p.GetNode())
			}
		}
		return err == nil && len(nodes) == 3 && !slices.ContainsFunc(v.GetReplicas(), func(m *metapb.Replica) bool {
			return m.GetState() != metapb.Replica_IN
		})
	})
	return nodes
}

// A drive loses the last third of its sectors. It fails once, reopens, and stays online.
func TestPartlyDeadDisk(t *testing.T) {
	t.Parallel()
	const volumes = 4 // XFS deals new directories to its four allocation groups in turn
	disk := hangingDisk(t)
	c := newSpared(t, rig.Spec{Overrides: []cluster.Options{2: {Disks: []string{disk.Point}}}})
	var clients []*raw
	c.avoidingSpare(t, func() {
		for i := range volumes {
			clients = append(clients, connect(t, c.Servers[0], volume(t, c.Servers[0], fmt.Sprint("v", i), "4MiB", "--replicas", "3")))
			writeNoise(t, clients[i], 1, 0, mib)
			cli(t, c.Servers[0], "volume", "move", fmt.Sprint("v", i), "--to", "n1")
		}
	})
	testkit.Check(t, disk.Cut(rig.SmallestXFS/4*3))
	defer func() { testkit.Check(t, disk.Cut(0)) }()
	for _, client := range clients {
		writeNoise(t, client, 2, 0, mib)
	}
	c.awaitBlamed(t, "input/output error")
	spared := false
	for i, client := range clients {
		spared = slices.Contains(c.awaitRedundant(t, fmt.Sprint("v", i)), "n4") || spared
		verifyNoise(t, client, 2, 0, mib)
	}
	if !spared {
		t.Error("no replica was rebuilt on the spare")
	}
}

// A disk creates no files. The replica that it refuses goes to the spare, and so do later ones. The
// replica that it already has stays in sync.
func TestDiskThatRefusesFiles(t *testing.T) {
	t.Parallel()
	testkit.Need(t, "chattr")
	disk := hangingDisk(t)
	c := newSpared(t, rig.Spec{Overrides: []cluster.Options{2: {Disks: []string{disk.Point}}}})
	c.create(t, "n1")
	undo := testkit.Must(loopdisk.Refuse(filepath.Join(disk.Point, "volumes")))
	func() {
		defer func() { testkit.Check(t, undo()) }()
		c.avoidingSpare(t, func() {
			client := connect(t, c.Servers[0], volume(t, c.Servers[0], "refused", "4MiB", "--replicas", "3"))
			writeNoise(t, client, 1, 0, mib)
		})
		c.awaitNamed(t, "DiskFailing", "failing")
		c.awaitBlamed(t, "operation not permitted")
		c.avoids(t)
		if nodes := c.awaitRedundant(t, "refused"); slices.Contains(nodes, "n3") {
			t.Errorf("the refused volume is on %v", nodes)
		}
		if nodes := c.awaitRedundant(t, "v"); !slices.Contains(nodes, "n3") {
			t.Errorf("the older volume is on %v", nodes)
		}
	}()
	c.awaitWell(t)
}
