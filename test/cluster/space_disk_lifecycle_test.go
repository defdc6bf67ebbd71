package cluster_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// siteWithData returns three servers with one disk each, and an open volume with 8 MiB of noise.
func siteWithData(t *testing.T) (*site, *raw) {
	t.Helper()
	c := &site{rig.Start(t, siteSpec(3, rig.SmallestXFS))}
	r := connect(t, c.Servers[0], volume(t, c.Servers[0], "v", "128MiB", "--replicas", "3"))
	writeNoise(t, r, 1, 0, 8*mib)
	return c, r
}

// holdsNoise checks that a disk's only image has the noise of siteWithData.
func holdsNoise(t *testing.T, disk string) {
	t.Helper()
	images, _ := filepath.Glob(filepath.Join(disk, "volumes", "*", "head.img"))
	if len(images) != 1 {
		t.Fatalf("images on %s: %v", disk, images)
	}
	data, err := os.ReadFile(images[0])
	testkit.Check(t, err)
	for off := int64(0); off < 8*mib; off += mib {
		if !bytes.Equal(data[off:off+mib], noise(1, off, mib)) {
			t.Fatalf("%s has wrong data at %d MiB", disk, off/mib)
		}
	}
}

// writeAndFlush writes to the second extent group until stop is called. No request may fail.
func writeAndFlush(t *testing.T, r *raw) (stop func()) {
	var stopped atomic.Bool
	done := make(chan error, 1)
	go func() {
		var err error
		for err == nil && !stopped.Load() {
			err = errors.Join(r.write(64*mib, noise(2, 0, 4096)), r.flush())
		}
		done <- err
	}()
	return func() {
		stopped.Store(true)
		testkit.Check(t, <-done)
	}
}

func TestReplaceAWorkingDiskUnderWrites(t *testing.T) {
	t.Parallel()
	c, r := siteWithData(t)
	stop := writeAndFlush(t, r)
	for _, s := range c.Servers { // one of them is the primary
		old, fresh := s.Node+":"+s.Disks[0], rig.Mount(t, "xfs", rig.SmallestXFS)
		t.Cleanup(s.Kill) // before the new disk is unmounted
		mentions(t, cliRefuses(t, s, 1, "disk", "remove", old), `holds data of volume "v"`)
		cli(t, s, "rebalance", "pause")
		mentions(t, cliRefuses(t, s, 1, "disk", "replace", old, fresh, "--timeout", "2s"), "draining: ", "repeat the command")
		cli(t, s, "rebalance", "resume")
		mentions(t, cli(t, s, "disk", "replace", old, fresh, "--timeout", "1m"), "can be unmounted")
		system(t, "umount", s.Disks[0])
		holdsNoise(t, fresh)
		if metric(t, s, "gabion_disk_online") != 1 || metric(t, s, "gabion_disk_online", fresh) != 1 {
			t.Errorf("the metrics of %s do not show just the new disk", s.Node)
		}
	}
	stop()
	verifyNoise(t, r, 1, 0, 8*mib)
	c.Servers[2].Kill()
	ready(t, c.Servers[2])
	c.awaitHealthy(t)
	mentions(t, cli(t, c.Servers[0], "status"), "3 of 3 online")
}

func TestReplaceADeadDiskInPlace(t *testing.T) {
	t.Parallel()
	for _, restart := range []bool{false, true} {
		t.Run(fmt.Sprint("restart=", restart), func(t *testing.T) {
			c, r := siteWithData(t)
			n1, n3 := c.Servers[0], c.Servers[2]
			cli(t, n1, "volume", "move", "v", "--to", "n1")
			path := n3.Disks[0]
			for _, s := range c.Servers {
				cli(t, n1, "disk", "set", s.Node+":"+s.Disks[0], "--type", "gold")
			}
			system(t, "umount", "--lazy", path)
			if restart {
				n3.Kill()
				ready(t, n3)
			}
			testkit.Eventually(t, time.Minute, "the disk has failed", func() bool { return strings.Contains(cli(t, n1, "disk", "list"), "failed") })
			mentions(t, cliRefuses(t, n1, 1, "disk", "replace", "n3:"+path), "not a mount point", "repeat the command")
			replace := advised(t, n1, "If it is broken, mount an empty file system in its place", "disk replace") // so it was not removed
			cli(t, n1, "volume", "resize", "v", "--size", "192MiB")
			writeNoise(t, r, 2, 191*mib, 192*mib)

			system(t, "mount", "--bind", rig.Mount(t, "xfs", rig.SmallestXFS), path)
			mentions(t, cli(t, n1, append(replace, "-o", "json")...), `"type": "gold"`)
			t.Logf("rebuilt after %v", c.awaitHealthy(t))
			holdsNoise(t, path)
			verifyNoise(t, r, 1, 0, 8*mib)
			verifyNoise(t, r, 2, 191*mib, 192*mib)
		})
	}
}

func TestAServerLearnsOfARemovalWhenItReturns(t *testing.T) {
	t.Parallel()
	first := rig.Mount(t, "xfs", rig.SmallestXFS)
	c := &site{rig.Start(t, siteSpec(1, rig.SmallestXFS))}
	n1, n2 := c.Servers[0], c.AddWith(t, cluster.Options{Disks: []string{}})
	cli(t, n1, "disk", "add", "n2", first)
	n2.Kill()
	cli(t, n1, "disk", "remove", "n2:"+first)
	ready(t, n2)
	testkit.Eventually(t, time.Minute, "n2 has closed the disk", func() bool { return strings.Contains(n2.Log(), "disk removed") })
	remount(t, first)
	cli(t, n1, "disk", "add", "n1", first)

	clone := tempDir(t)
	testkit.Check(t, os.CopyFS(clone, os.DirFS(first)))
	refusal := cliRefuses(t, n1, 1, "disk", "add", "n2", clone)
	mentions(t, refusal, "or a copy of it")
	mentions(t, cli(t, n1, "status"), "2 of 2 up, 1 without disks", "2 of 2 online")
	asAdvised(t, n1, refusal, "disk remove")
	cli(t, n1, "disk", "add", "n2", clone)
}

func TestRequireMountsWaitsForTheMount(t *testing.T) {
	t.Parallel()
	late := tempDir(t)
	t.Cleanup(func() { loopdisk.Unmount(late) })
	fresh := rig.Mount(t, "xfs", rig.SmallestXFS)
	s := layout(t, cluster.Options{Disks: []string{rig.Mount(t, "xfs", rig.SmallestXFS), late}, Flags: []string{"--require-mounts"}})
	ready(t, s)
	testkit.Eventually(t, time.Minute, "the status names the cause", func() bool { return strings.Contains(cli(t, s, "status", "--all"), "not a mount point") })
	mentions(t, cliRefuses(t, s, 1, "disk", "add", "n1", tempDir(t)), "not a mount point")
	system(t, "mount", "--bind", fresh, late)
	testkit.Eventually(t, time.Minute, "the disk is used", func() bool { return strings.Contains(cli(t, s, "status"), "2 of 2 online") })
}

func TestDrainWaitSaysWhyItIsStuck(t *testing.T) {
	t.Parallel()
	c, _ := siteWithData(t)
	n1, n4 := c.Servers[0], c.Add(t)
	cli(t, n1, "node", "cordon", n4.Node)
	mentions(t, cliRefuses(t, n1, 1, "node", "drain", "n1", "--wait", "--timeout", "12s"), "MiB in 1 extent group left", "waiting: ")
	cli(t, n1, "node", "uncordon", n4.Node)
	if out := cli(t, n1, "node", "drain", "n1", "--wait", "--timeout", "1m", "-o", "json"); !json.Valid([]byte(out)) {
		t.Errorf("not JSON: %s", out)
	}
	holdsNoise(t, n4.Disks[0])
}

func TestTheDisksOfARemovedNodeAreRemovedAsAdvised(t *testing.T) {
	t.Parallel() // it mostly waits
	c := rig.Start(t, rig.Spec{Servers: 1, Flags: []string{"--default-replicas", "1"}})
	n1, n2 := c.Servers[0], c.Add(t)
	cli(t, n1, "volume", "import", "v", imageFile(t, noise(1, 0, mib)), "--replicas", "2")
	cli(t, n1, "node", "cordon", "n2")
	replaceDisks(t, n2) // the old disk keeps its replica, and the new one stays empty
	stopAndRemove(t, n2, n1)
	empty := firstDiskID(t, n2)
	refusal := cliRefuses(t, n1, 1, "disk", "replace", empty)
	mentions(t, refusal, "no node has disk")
	asAdvised(t, n1, refusal, "disk remove")
	asAdvised(t, n1, adviceOf(t, n1, "DiskFailed", "If it is broken"), "disk remove")
	c.Add(t)
	awaitHealth(t, n1)
	if list := cli(t, n1, "disk", "list"); strings.Contains(list, empty[:8]) {
		t.Errorf("the removed disk is listed:\n%s", list)
	}
}
