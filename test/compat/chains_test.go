package compat

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	filled   = 2 << 20   // the bytes at the start of a chain's source that have no hole at first
	longTrim = 256 << 10 // with reflink, a trim of this length hands its blocks over to the log
)

// chains is the logged snapshots of a release, with their sources and clones. See
// server/image/SNAPSHOTS.md.
type chains struct {
	*testCluster
	random *rand.Rand
	n1     *cluster.Server
	all    []*volume

	layered   *volume
	layers    []*volume // the snapshots of layered, oldest first
	purged    *volume   // only its retired base remains
	orphan    *volume   // the snapshot of purged
	journaled *volume
}

// The cluster has one server, so no other replica can repair a chain that the new binary misreads.
func TestSnapshotLogs(t *testing.T) {
	eachReleaseInParallel(t, func(t *testing.T, released *build) {
		if released.snapshotForm(t) != loggedImage {
			return
		}
		for name, disks := range map[string][]rig.Disk{"xfs": nil, "ext4": {{FS: "ext4", Size: 1 << 30}}} {
			t.Run(name, func(t *testing.T) {
				c := newClusterOf(t, released, rig.Spec{Servers: 1, Disks: disks, Flags: []string{
					"--extent-size", fmt.Sprint(extentSize), "--default-replicas", "1", "--initial-delete-retention", deleteRetention.String(),
				}}).createChains(t, seeded(t))
				c.fillJournal(t)
				c.n1.Kill()
				c.rescue(t)
				c.startCurrent(t, c.n1)
				c.check(t)
				testkit.Check(t, c.n1.Stop())
				c.rescue(t)
			})
		}
	})
}

// createChains needs a cluster that keeps deleted volumes.
func (c *testCluster) createChains(t *testing.T, random *rand.Rand) *chains {
	ch := &chains{testCluster: c, random: random, n1: c.servers[0]}
	ch.createLayers(t)
	ch.createRevert(t)
	ch.retireBase(t)
	ch.journaled = ch.source(t, "journaled")
	ch.all = append(ch.all, ch.journaled, ch.journaled.snapshot(t, "before-journal"))
	return ch
}

func (c *chains) source(t *testing.T, name string) *volume {
	v := c.create(t, name)
	v.overwrite(t, c.n1, 0, filled)
	v.waitInSync(t)
	return v
}

// addLayer takes a snapshot, and gives it records of long and short ranges, and of holes.
func (c *chains) addLayer(t *testing.T, v *volume, n int64) *volume {
	snapshot := v.snapshot(t, fmt.Sprint(v.name, "-", n))
	v.trim(t, c.n1, n*longTrim, longTrim)
	v.write(t, c.n1, c.random, (n/2+1)*groupSize) // older layers mask the later extent groups
	c.all = append(c.all, snapshot)
	return snapshot
}

// createLayers takes four snapshots, deletes the second, and clones the first.
func (c *chains) createLayers(t *testing.T) {
	c.layered = c.source(t, "layered")
	for n := range int64(4) {
		c.layers = append(c.layers, c.addLayer(t, c.layered, n))
	}
	c.mergeSecondLayer(t)
	clone := c.layers[0].clone(t, "layered-clone")
	clone.write(t, c.n1, c.random, groupSize)
	c.all = append(c.all, c.layered, clone)
}

// mergeSecondLayer deletes a snapshot, and waits until its records have passed to the oldest one.
func (c *chains) mergeSecondLayer(t *testing.T) {
	logs := func() int { return len(c.files(c.layered, "snapshots/%s.*/*.log")) }
	before := logs()
	c.deleteSnapshot(t, c.layers[1])
	c.layers = slices.Delete(c.layers, 1, 2)
	testkit.Eventually(t, timeout, "the deleted layer is merged", func() bool { return logs() < before })
}

// createRevert reverts a volume past a newer snapshot.
func (c *chains) createRevert(t *testing.T) {
	v := c.source(t, "rewound")
	older := c.addLayer(t, v, 0)
	c.addLayer(t, v, 2)
	c.revert(t, v, older)
	c.all = append(c.all, v)
}

func (c *chains) revert(t *testing.T, v, snapshot *volume) {
	c.releasedCLI(t, "detach", v.name)
	*v = *snapshot.derive(t, v.name, "snapshot", "revert", v.name, snapshot.name, "--yes", v.name)
	v.write(t, c.n1, c.random, groupSize)
}

func (c *chains) retireBase(t *testing.T) {
	c.purged = c.source(t, "purged")
	c.orphan = c.addLayer(t, c.purged, 0)
	c.releasedCLI(t, "detach", c.purged.name)
	c.releasedCLI(t, "volume", "delete", c.purged.name)
	c.releasedCLI(t, "volume", "purge", c.purged.name)
	testkit.Eventually(t, timeout, "the base is retired", c.hasRetiredBase)
}

func (c *chains) hasRetiredBase() bool { return len(c.files(c.purged, "volumes/.base-%s.*")) > 0 }

// fillJournal makes saves that no checkpoint follows, so that only the journal has their records.
func (c *chains) fillJournal(t *testing.T) {
	manifests := c.files(c.journaled, "snapshots/%s.*/manifest.a")
	if len(manifests) != 1 {
		t.Fatalf("got the manifests %v, want one", manifests)
	}
	for offset := int64(0); offset < filled; offset += 2 * longTrim {
		before := testkit.Must(os.ReadFile(manifests[0]))
		c.journaled.overwrite(t, c.n1, offset, 4*blockSize)
		c.journaled.trim(t, c.n1, offset+longTrim, longTrim)
		if bytes.Equal(before, testkit.Must(os.ReadFile(manifests[0]))) {
			return
		}
	}
	t.Fatal("a checkpoint has followed every save")
}

// files matches a pattern on the disk of n1. In the pattern, %s is the volume's id.
func (c *chains) files(v *volume, pattern string) []string {
	return testkit.Must(filepath.Glob(filepath.Join(c.n1.Disks[0], fmt.Sprintf(pattern, v.uris.VolumeID()))))
}

func (c *chains) deleteSnapshot(t *testing.T, snapshot *volume) {
	c.releasedCLI(t, "detach", snapshot.name)
	c.releasedCLI(t, "snapshot", "delete", snapshot.name)
	c.all = slices.DeleteFunc(c.all, func(v *volume) bool { return v == snapshot })
}

// rescue checks every byte that the new binary assembles from the disk of n1, which is stopped.
func (c *chains) rescue(t *testing.T) {
	dir := tempDir(t)
	for _, v := range c.all {
		file := filepath.Join(dir, v.name)
		c.run(t, "rescue", "assemble", v.name, file, c.n1.Disks[0])
		if err := v.log.Verify(bytes.NewReader(testkit.Must(os.ReadFile(file))), volumeSize); err != nil {
			t.Errorf("the rescued image of %s: %v", v.name, err)
		}
	}
}

// check verifies the chains in an upgraded cluster. It then extends, merges, reverts, clones and
// removes them, and verifies them again.
func (c *chains) check(t *testing.T) {
	for _, v := range c.all {
		v.verify(t)
	}
	c.journaled.write(t, c.n1, c.random, filled)
	c.addLayer(t, c.layered, 4)
	c.mergeSecondLayer(t)
	c.revert(t, c.layered, c.layers[0])
	c.all = append(c.all, c.orphan.clone(t, "orphan-clone"))
	c.deleteSnapshot(t, c.orphan)
	testkit.Eventually(t, timeout, "the retired base is removed", func() bool { return !c.hasRetiredBase() })
	for _, v := range c.all {
		v.verifyAt(t, c.n1)
	}
}
