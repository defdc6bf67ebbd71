package cluster_test

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// crampedVolume is a server whose volume "db" is full of noise. The servers' target "offsite" is the
// vault.
type crampedVolume struct {
	changedVolume
	disk string
	size int64
}

func newCrampedVolume(t *testing.T, fs string, diskSize, size int64, flags ...string) *crampedVolume {
	c := &crampedVolume{disk: rig.Mount(t, fs, diskSize), size: size}
	c.vault, c.dir = directoryVault(t)
	c.Server = layout(t, cluster.Options{Disks: []string{c.disk}, Flags: standbyFlags(t, c.dir)})
	ready(t, c.Server)
	cli(t, c.Server, append([]string{"volume", "create", "db", "--size", fmt.Sprint(size/mib, "MiB"), "--durability", "flush"}, flags...)...)
	c.change(t, 1, mib, mib)
	return c
}

func (c *crampedVolume) backUp(t *testing.T) {
	c.backupID, c.backedUp = c.create(t, c.Server, "db").ID, bytesOf(t, c.Server, "db")
}

// change writes some bytes at the start of every period, and waits until the leader knows of them.
func (c *crampedVolume) change(t *testing.T, seed uint64, length int, period int64) {
	useVolume(t, c.Server, "db", func(conn *client.Client) {
		for off := int64(0); off < c.size; off += period {
			testkit.Must(conn.WriteAt(noise(seed, off, length), off))
		}
		testkit.Check(t, conn.Flush())
	})
	service := api(t, c.Server)
	testkit.Eventually(t, timeout, "the disk reports the volume", func() bool {
		r := testkit.Must(service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: "db"}}))
		return r.GetPlaces()[0].GetUsed() >= c.size
	})
}

func (c *changedVolume) inPlace(target string, flags ...string) []string {
	return append([]string{"backup", "restore", c.backupID, "db", "--in-place", "--target", target}, flags...)
}

// costs checks the writes and the space of a step that applies 32 KiB for each MiB of the volume.
func (c *crampedVolume) costs(t *testing.T, what string, step func()) {
	io, used := rig.DiskIO(t, c.disk), fileSystemUsed(t, c.disk)
	step()
	changed, written, taken := c.size/32, rig.DiskIO(t, c.disk).Sub(io).WrittenBytes, fileSystemUsed(t, c.disk)-used
	t.Logf("%s: %d KiB changed, %d KiB written, %d KiB of space", what, changed>>10, written>>10, taken>>10)
	if written > 8*changed+2*mib || taken > 2*changed+3*mib {
		t.Errorf("%s costs too much", what)
	}
}

// The larger volume takes 60% of its disk, and all its chunks differ.
func TestRestoreInPlaceCostsOnlyItsDifference(t *testing.T) {
	for size, preallocate := range map[int64]bool{14 * mib: false, 140 * mib: false, 136 * mib: true} {
		t.Run(fmt.Sprint(size/mib, "MiB"), func(t *testing.T) {
			c := newCrampedVolume(t, "xfs", rig.SmallestXFS, size, fmt.Sprint("--preallocate=", preallocate))
			c.backUp(t)
			c.change(t, 2, 8<<10, mib/4)
			c.costs(t, "the restore", func() { cli(t, c.Server, c.inPlace("offsite")...) })
			sameBytes(t, "the volume", bytesOf(t, c.Server, "db"), c.backedUp)
		})
	}
}

// The larger source and its standby take 70% of their disk.
func TestStandbyRoundCostsOnlyItsDifference(t *testing.T) {
	for _, size := range []int64{8 * mib, 80 * mib} {
		t.Run(fmt.Sprint(size/mib, "MiB"), func(t *testing.T) {
			c := newCrampedVolume(t, "xfs", rig.SmallestXFS, size)
			applied := func(v shownStandby) bool { return v.Standby.Backup == c.backupID }
			c.backUp(t)
			cli(t, c.Server, createStandby("copy", "db", "--interval", "1s")...)
			awaitStandby(t, c.Server, "copy", "applies the backup", applied)
			c.change(t, 2, 8<<10, mib/4)
			c.costs(t, "the round", func() {
				c.backUp(t)
				awaitStandby(t, c.Server, "copy", "applies the changes", applied)
			})
			cli(t, c.Server, "standby", "promote", "copy")
			sameBytes(t, "the standby", bytesOf(t, c.Server, "copy"), c.backedUp)
		})
	}
}

// The volume takes 55% of its disk.
func TestRestoreInPlaceOffersToDiscardWhatDoesNotFit(t *testing.T) {
	for _, preallocate := range []bool{false, true} {
		t.Run(fmt.Sprint("preallocate ", preallocate), func(t *testing.T) {
			t.Parallel() // it mostly waits
			c := newCrampedVolume(t, "xfs", rig.SmallestXFS, 128*mib, fmt.Sprint("--preallocate=", preallocate))
			target := map[bool]string{false: "offsite", true: c.dir}[preallocate]
			cli(t, c.Server, "volume", "import", "bystander", imageFile(t, noise(9, 0, 4*mib)))
			c.backUp(t)
			c.change(t, 2, mib, mib)
			keepSnapshot(t, c.Server, "db", "kept") // it shares all blocks
			cli(t, c.Server, "volume", "delete", "bystander")

			cli(t, c.Server, "snapshot", "create", "db", "mine")
			mentions(t, cliRefuses(t, c.Server, 1, c.inPlace(target, "--discard")...), "does not fit", "delete the snapshots")
			cli(t, c.Server, "snapshot", "delete", "mine")
			refusal := cliRefuses(t, c.Server, 1, c.inPlace(target)...)
			if t.Log(refusal); c.state(t).GetOverwrite() != nil || len(snapshotNames(t, c.Server, "db")) != 1 {
				t.Fatalf("the refusals have left %v", c.state(t))
			}
			mentions(t, cli(t, c.Server, advice.Find(refusal, "backup restore")...), "was discarded")
			sameBytes(t, "the volume", bytesOf(t, c.Server, "db"), c.backedUp)
			mentions(t, cli(t, c.Server, "volume", "deleted"), "bystander")
		})
	}
}

func TestRestoreInPlaceOfALostVolume(t *testing.T) {
	t.Parallel() // it mostly waits
	c := new(changedVolume)
	c.vault, c.dir = directoryVault(t)
	servers := rig.Start(t, rig.Spec{Flags: standbyFlags(t, c.dir)})
	c.Server = servers.Servers[0]
	cli(t, c.Server, "volume", "create", "db", "--size", "4MiB", "--replicas", "1")
	c.backedUp = changeSource(t, c.Server, 1, [2]int64{0, 4 * mib}, [2]int64{})
	c.backupID = c.create(t, c.Server, "db").ID
	changeSource(t, c.Server, 2, [2]int64{0, mib}, [2]int64{})
	before := testkit.Must(api(t, c.Server).GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: "db"}}))
	var dead *cluster.Server
	for _, s := range servers.Servers {
		if s.Node == before.GetPlaces()[0].GetNode() {
			dead = s
		} else {
			c.Server = s
		}
	}
	servers.AwaitVoters(t)
	dead.Kill()
	testkit.Eventually(t, time.Minute, "the node is down", func() bool { return strings.Contains(cli(t, c.Server, "node", "list"), "down") })

	refusal := cliRefuses(t, c.Server, 1, c.inPlace("offsite")...)
	mentions(t, refusal, "no reachable in-sync replica")
	cli(t, c.Server, advice.Find(refusal, "backup restore")...)
	sameBytes(t, "the volume", bytesOf(t, c.Server, before.GetVolume().GetId()), c.backedUp)
	ready(t, dead)
	(&site{servers}).awaitHealthy(t)
	sameBytes(t, "the volume after the node's return", bytesOf(t, dead, "db"), c.backedUp)
}

func TestDiscardNeedsAWholeBackupAndReplacesAStuckRestore(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newChangedVolume(t)
	chunk := largestFile(t, c.dir)
	intact := bytesOfFile(t, chunk)
	testkit.Check(t, os.Truncate(chunk, 100))
	mentions(t, cliRefuses(t, c.Server, 1, c.inPlace("offsite", "--discard")...), c.backupID, "object")
	sameBytes(t, "the volume", bytesOf(t, c.Server, "db"), c.latest)
	testkit.Check(t, os.WriteFile(chunk, intact, 0o600))

	testkit.Must(api(t, c.Server).OverwriteVolume(t.Context(), &metapb.OverwriteVolumeRequest{
		VolumeId: c.state(t).GetId(), SnapshotId: "11111111-1111-4111-8111-111111111111", Load: &metapb.Load{Target: "gone", Backup: c.backupID},
	}))
	testkit.Eventually(t, timeout, "the restore fails", func() bool { return c.state(t).GetLoad().GetFailure() != "" })
	cli(t, c.Server, advice.Find(cliRefuses(t, c.Server, 1, c.inPlace("offsite")...), "backup restore")...)
	sameBytes(t, "the volume", bytesOf(t, c.Server, "db"), c.backedUp)
}

func TestLoadThatDoesNotFitBlocksNoOtherVolume(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newCrampedVolume(t, "xfs", rig.SmallestXFS, 128*mib, "--on-full", "error")
	c.backUp(t)
	keepSnapshot(t, c.Server, "db", "kept")
	for _, load := range [][]string{
		{"backup", "restore", c.backupID, "second", "--target", "offsite"},
		{"volume", "import", "second", imageFile(t, c.backedUp)},
	} {
		mentions(t, cliRefuses(t, c.Server, 1, load...), "does not fit")
		if list := cli(t, c.Server, "volume", "list") + cli(t, c.Server, "volume", "deleted"); strings.Contains(list, "second") {
			t.Fatalf("%v has left a volume: %s", load, list)
		}
	}
	cli(t, c.Server, "volume", "import", "zeros", imageFile(t, make([]byte, c.size)))

	pipe := exec.CommandContext(t.Context(), c.Binary, "volume", "import", "piped", "-", "--size", "128MiB", "--server", c.MetadataAddress())
	pipe.Stdin = bytes.NewReader(c.backedUp)
	out, _ := pipe.CombinedOutput()
	mentions(t, string(out), "does not fit")
	c.change(t, 2, mib, c.size)
	if len(snapshotNames(t, c.Server, "db")) != 1 {
		t.Error("the write found no room beside the backup's snapshot")
	}
}

// The disk has no reflink, and holds two versions of the volume but not three.
func TestRevertThatDoesNotFitIsRefused(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newCrampedVolume(t, "ext4", 128*mib, 40*mib)
	old := bytesOf(t, c.Server, "db")
	cli(t, c.Server, "snapshot", "create", "db", "monday")
	c.change(t, 2, mib, mib)
	cli(t, c.Server, "snapshot", "create", "db", "before-revert")
	service := api(t, c.Server)
	testkit.Eventually(t, timeout, "the disk reports the snapshot", func() bool {
		r := testkit.Must(service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: "monday"}}))
		return r.GetPlaces()[0].GetExclusive() >= c.size
	})
	revert := []string{"snapshot", "revert", "db", "monday", "--yes", "db"}
	mentions(t, cliRefuses(t, c.Server, 1, revert...), "was not reverted", "snapshots after")
	cli(t, c.Server, "snapshot", "delete", "before-revert")
	c.create(t, c.Server, "db") // its snapshot yields
	cli(t, c.Server, revert...)
	sameBytes(t, "the volume", bytesOf(t, c.Server, "db"), old)
}

// The disks have no reflink, and no room for a second copy of the volume.
func TestMissedRevertNeedsNoSecondCopy(t *testing.T) {
	t.Parallel() // it mostly waits
	servers := rig.Start(t, rig.Spec{Disks: []rig.Disk{{FS: "ext4", Size: 128 * mib}}})
	c := &crampedVolume{size: 60 * mib}
	c.Server = servers.Servers[0]
	cli(t, c.Server, "volume", "create", "db", "--size", "60MiB", "--replicas", "3", "--durability", "flush")
	c.change(t, 1, mib, mib)
	monday := bytesOf(t, c.Server, "db")
	cli(t, c.Server, "snapshot", "create", "db", "monday")
	c.change(t, 2, 4096, c.size)
	servers.AwaitVoters(t)
	away := servers.Servers[2]
	before := fileSystemUsed(t, away.Disks[0])
	testkit.Check(t, away.Stop())
	cli(t, c.Server, revertToMonday()...)
	ready(t, away)
	servers.AwaitInSync(t, "db", 3)
	if taken := fileSystemUsed(t, away.Disks[0]) - before; taken > 2*mib {
		t.Errorf("the resync has taken %d KiB", taken>>10)
	}
	id := c.state(t).GetId()
	sameBytes(t, "the replica", testkit.Must(os.ReadFile(filepath.Join(away.Disks[0], "volumes", id, "head.img"))), monday)
	sameBytes(t, "the snapshot", bytesOf(t, away, "monday"), monday)
}

// The absent node's disk seems to keep the old content, beside which the backup would not fit.
func TestDiscardFinishesWhileANodeIsDown(t *testing.T) {
	t.Parallel() // it mostly waits
	c := &crampedVolume{size: 60 * mib}
	c.vault, c.dir = directoryVault(t)
	servers := rig.Start(t, rig.Spec{Disks: []rig.Disk{{FS: "ext4", Size: 128 * mib}}, Flags: standbyFlags(t, c.dir)})
	c.Server = servers.Servers[0]
	cli(t, c.Server, "volume", "create", "db", "--size", "60MiB", "--replicas", "3", "--durability", "flush")
	c.change(t, 1, mib, mib)
	c.backUp(t)
	c.change(t, 2, mib, c.size)
	servers.AwaitVoters(t)
	servers.Servers[2].Kill()
	testkit.Eventually(t, time.Minute, "the node is down", func() bool { return strings.Contains(cli(t, c.Server, "node", "list"), "down") })
	cli(t, c.Server, c.inPlace(c.dir, "--discard")...)
	ready(t, servers.Servers[2])
	servers.AwaitInSync(t, "db", 3)
	sameBytes(t, "the volume", bytesOf(t, c.Server, "db"), c.backedUp)
}
