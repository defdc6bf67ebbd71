package cluster_test

import (
	"bytes"
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// siteGroup is the size of an extent group in a site.
const siteGroup = 64 * mib

// Like mkfs.ext4, the client allocates every extent group while all disks are empty. The volume is
// larger than any of them.
func TestPreallocatedVolumeFills(t *testing.T) {
	t.Parallel()
	const size = 512 * mib
	c := &site{rig.Start(t, siteSpec(6, rig.SmallestXFS, rig.SmallestXFS))}
	c.explainFailure(t)
	r := connect(t, c.Servers[0], volume(t, c.Servers[0], "v", "512MiB", "--replicas", "3"))
	for off := int64(0); off < size; off += siteGroup {
		testkit.Check(t, r.write(off, noise(0, off, 4096)))
	}
	began := time.Now()
	writeNoise(t, r, 1, 0, size)
	t.Logf("written in %v", time.Since(began))
	verifyNoise(t, r, 1, 0, size)
	t.Logf("healthy after %v", c.awaitHealthy(t))
}

func TestWaitingWriteResumesOnNewCapacity(t *testing.T) {
	t.Parallel()
	for name, grow := range map[string]func(t *testing.T, c *site, i int){
		"servers": func(t *testing.T, c *site, _ int) { c.Add(t) },
		"disks": func(t *testing.T, c *site, i int) {
			cli(t, c.Servers[0], "disk", "add", c.Servers[i].Node, rig.Mount(t, "xfs", rig.SmallestXFS))
			t.Cleanup(c.Servers[i].Kill) // before its new disk is unmounted
		},
	} {
		t.Run(name, func(t *testing.T) {
			const size = 256 * mib
			c := &site{rig.Start(t, siteSpec(3, rig.SmallestXFS))}
			n1 := c.Servers[0]
			r := connect(t, n1, volume(t, n1, "v", "256MiB", "--replicas", "3"))
			written := make(chan error, 1)
			go func() {
				var err error
				for off := int64(0); off < size && err == nil; off += mib {
					err = r.write(off, noise(1, off, mib))
				}
				written <- err
			}()
			testkit.Eventually(t, time.Minute, "a write waits", func() bool { return waitsForSpace(t, n1) })
			for i := range 3 {
				grow(t, c, i)
			}
			c.explainFailure(t)
			began := time.Now()
			testkit.Check(t, <-written)
			t.Logf("the rest was written after %v", time.Since(began))
			verifyNoise(t, r, 1, 0, size)
			t.Logf("healthy after %v", c.awaitHealthy(t))
		})
	}
}

func TestRackSpreadIsRestored(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, siteSpec(4, rig.SmallestXFS))}
	c.explainFailure(t)
	c.AwaitVoters(t)
	n1, n3 := c.Servers[0], c.Servers[2]
	testkit.Check(t, n3.Stop())
	testkit.Eventually(t, time.Minute, "rack r3 is down", func() bool { return strings.Contains(cli(t, n1, "status"), "The node is down") })
	r := connect(t, n1, volume(t, n1, "v", "64MiB", "--replicas", "3"))
	writeNoise(t, r, 1, 0, 8*mib)
	service := api(t, n1)
	if got := racksOf(t, service, "v"); got != "r1 r1 r2" {
		t.Fatalf("the replicas are in %s", got)
	}
	const warning = "more than one replica in rack"
	testkit.Eventually(t, time.Minute, "the status warns", func() bool { return strings.Contains(cli(t, n1, "status", "--all"), warning) })
	mentions(t, cli(t, n1, "volume", "show", "v"), warning)

	ready(t, n3)
	t.Logf("healthy after %v", c.awaitHealthy(t))
	if got := racksOf(t, service, "v"); got != "r1 r2 r3" {
		t.Errorf("all is well, but the replicas are in %s", got)
	}
	verifyNoise(t, r, 1, 0, 8*mib)
}

func TestSparseVolumeHasThreeWholeImages(t *testing.T) {
	t.Parallel()
	const size, stride = 64 << 30, 4 * siteGroup
	c := &site{rig.Start(t, siteSpec(9, rig.SmallestXFS))}
	u := volume(t, c.Servers[0], "v", "64GiB", "--replicas", "3")
	r := connect(t, c.Servers[0], u)
	for off := int64(0); off < size; off += stride {
		testkit.Check(t, r.write(off, noise(1, off, 4096)))
	}
	testkit.Check(t, r.flush())
	if got := racksOf(t, api(t, c.Servers[0]), "v"); got != "r1 r2 r3" {
		t.Errorf("the volume has disks in %s", got)
	}
	images, got := 0, make([]byte, 4096)
	for _, s := range c.Servers {
		f, err := os.Open(filepath.Join(s.Disks[0], "volumes", u.VolumeID(), "head.img"))
		if os.IsNotExist(err) {
			continue
		}
		testkit.Check(t, err)
		defer f.Close()
		images++
		for off := int64(0); off < size; off += stride {
			if _, err := f.ReadAt(got, off); err != nil || !bytes.Equal(got, noise(1, off, 4096)) {
				t.Fatalf("the image on %s lacks the data at %d MiB: %v", s.Node, off/mib, err)
			}
		}
	}
	if images != 3 {
		t.Errorf("%d disks have an image", images)
	}
}

// A new server gets half of its rack's data, but not while rebalancing is paused. The volumes are
// detached, so only the plan makes their primaries work.
func TestBalanceAfterResume(t *testing.T) {
	t.Parallel()
	const size = 24 * mib
	names := []string{"a", "b", "c", "d"}
	c := &site{rig.Start(t, siteSpec(3, rig.SmallestXFS))}
	n1 := c.Servers[0]
	for i, name := range names {
		writeNoise(t, connect(t, n1, volume(t, n1, name, "24MiB", "--replicas", "3")), uint64(i), 0, size)
		cli(t, n1, "detach", name)
	}
	cli(t, n1, "rebalance", "pause")
	mentions(t, cli(t, n1, "status"), "gabion rebalance resume")
	n4 := c.Add(t)
	c.explainFailure(t)
	testkit.Eventually(t, time.Minute, "two volumes are to move", func() bool { return c.plan(t).BytesLeft >= 2*size })
	mentions(t, cli(t, n1, "rebalance"), "balance  paused", "n4:")
	testkit.Eventually(t, time.Minute, "the metrics show the plan", func() bool { return metric(t, n1, "gabion_rebalance_left_bytes") >= 2*size })
	if p := c.plan(t); p.Running > 0 || used(t, n4.Disks[0]) >= size {
		t.Fatalf("data moves during the pause: %+v", p)
	}

	cli(t, n1, "rebalance", "resume")
	took := testkit.Eventually(t, time.Minute, "the rack's disks are equally full", func() bool {
		gap := fileSystemUsed(t, n1.Disks[0]) - fileSystemUsed(t, n4.Disks[0])
		return max(gap, -gap) < size/2 && c.plan(t) == movePlan{}
	})
	t.Logf("balanced after %v", took)
	c.awaitHealthy(t)
	for i, name := range names {
		u, err := n1.Attach(t.Context(), name)
		testkit.Check(t, err)
		verifyNoise(t, connect(t, n1, u), uint64(i), 0, size)
	}
}

// movePlan is the totals of `gabion rebalance`.
type movePlan struct {
	Running, Queued int
	BytesLeft       int64 `json:"bytes_left"`
}

func (c *site) plan(t *testing.T) (p movePlan) {
	t.Helper()
	testkit.Check(t, json.Unmarshal([]byte(cli(t, c.Servers[0], "rebalance", "-o", "json")), &p))
	return p
}

// explainFailure logs the cluster's state if the test fails. Call it after adding the last server.
func (c *site) explainFailure(t *testing.T) {
	t.Cleanup(func() {
		if !t.Failed() {
			return
		}
		for _, command := range []string{"status", "rebalance", "disk list", "events"} {
			out, err := c.Servers[0].CLI(context.Background(), strings.Fields(command)...)
			t.Logf("gabion %s: %v\n%s", command, err, out)
		}
	})
}

// racksOf returns the rack of each disk that holds part of a volume, sorted.
func racksOf(t *testing.T, service metapb.MetadataClient, name string) string {
	t.Helper()
	v, err := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
	testkit.Check(t, err)
	var racks []string
	for _, p := range v.Places {
		racks = append(racks, p.Rack)
	}
	slices.Sort(racks)
	return strings.Join(racks, " ")
}
