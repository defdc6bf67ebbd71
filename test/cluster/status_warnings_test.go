package cluster_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// strictServer starts a server that accepts no risk. It uses buffered I/O, because tmpfs has no
// direct I/O before Linux 6.6.
func strictServer(t *testing.T, disks ...string) *cluster.Server {
	t.Helper()
	return rig.New(rig.Spec{Buffered: true}).AddWith(t, cluster.Options{
		Dir: rig.Mount(t, "xfs", rig.SmallestXFS), Disks: disks, Env: []string{"GABION_ACCEPT_RISK="},
		Flags: []string{"--default-replicas", "1", "--disk-type="}, // the server detects the type
	})
}

// warnsLikeDoctor checks that the status and doctor report the same problem of a server's storage,
// and that --accept-risk silences the status.
func warnsLikeDoctor(t *testing.T, s *cluster.Server, checkName, problem string) {
	t.Helper()
	mentions(t, cli(t, s, "status", "--all"), "WARNING: node n1", problem, "--accept-risk "+checkName)
	cliRefuses(t, s, 1, "status", "--check")
	mentions(t, cli(t, s, "doctor", "--role", "server", "--disk", strings.Join(s.Disks, ",")), checkName, problem)

	testkit.Check(t, s.Stop())
	s.Flags = append(s.Flags, "--accept-risk", checkName)
	ready(t, s)
	cli(t, s, "status", "--check")
}

func TestStatusWarnsOfADiskInMemory(t *testing.T) {
	t.Parallel()
	needRoot(t)
	disk := tempDir(t)
	system(t, "mount", "-t", "tmpfs", "tmpfs", disk)
	t.Cleanup(func() { loopdisk.Unmount(disk) })
	s := strictServer(t, disk)
	warnsLikeDoctor(t, s, "volatile", "it is on tmpfs")

	// Without a device, the disk has no type.
	create := []string{"volume", "create", "v", "--size", "4MiB", "--type", "fast"}
	asAdvised(t, s, cliRefuses(t, s, 1, create...), "disk set", "DISK=n1:"+disk)
	cli(t, s, create...)
}

func TestStatusWarnsOfARemountWithoutBarriers(t *testing.T) {
	t.Parallel()
	disk := rig.Mount(t, "ext4", 64*mib)
	s := strictServer(t, disk)
	cli(t, s, "status", "--check")
	system(t, "mount", "-o", "remount,nobarrier", disk)
	testkit.Eventually(t, time.Minute, "the status warns", func() bool { return !strings.Contains(cli(t, s, "status"), allIsWell) })
	warnsLikeDoctor(t, s, "barriers", "it is mounted with nobarrier")
}

func TestStatusWarnsOfTwoPartitionsOfOneDrive(t *testing.T) {
	t.Parallel()
	needRoot(t)
	testkit.Need(t, "losetup", "addpart", "mkfs.ext4")
	image := filepath.Join(tempDir(t), "image")
	testkit.Check(t, os.WriteFile(image, nil, 0o600))
	testkit.Check(t, os.Truncate(image, 160*mib))
	drive := strings.TrimSpace(system(t, "losetup", "--find", "--show", "--partscan", image))
	t.Cleanup(func() { testkit.Check(t, exec.Command("losetup", "--detach", drive).Run()) })
	var disks []string
	for number, firstSector := range map[string]string{"1": "2048", "2": "163840"} {
		system(t, "addpart", drive, number, firstSector, "131072")
		partition, disk := drive+"p"+number, tempDir(t)
		system(t, "mkfs.ext4", "-q", partition)
		system(t, "mount", partition, disk)
		t.Cleanup(func() { loopdisk.Unmount(disk) })
		disks = append(disks, disk)
	}
	warnsLikeDoctor(t, strictServer(t, disks...), "shared-device", "it shares the device "+filepath.Base(drive))
}

// The planner knows only volumes with data, so nothing else reports these.
func TestStatusWarnsOfAnEmptyVolumeThatCannotBeWritten(t *testing.T) {
	t.Parallel()
	c := rig.New(rig.Spec{})
	n1 := c.AddWith(t, cluster.Options{Flags: []string{"--default-replicas", "1", "--disk-type", "hdd"}})
	n2 := c.AddWith(t, cluster.Options{Flags: []string{"--disk-type", "ssd"}})
	policies := map[string]string{"pair": "--replicas 2", "fast": "--type ssd", "near": "--access rack --rack r2", "any": ""}
	for name, flags := range policies {
		cli(t, n1, append([]string{"volume", "create", name, "--size", "4MiB"}, strings.Fields(flags)...)...)
	}
	cli(t, n1, "status", "--check")

	cli(t, n1, "disk", "remove", "n2:"+n2.Disks[0])
	status := cli(t, n1, "status", "--all")
	mentions(t, status, "3 volumes cannot be placed",
		"volume pair: It cannot be written: it needs 2 nodes with a disk, and the cluster has 1.",
		`volume fast: It cannot be written: it needs 1 node with a disk of type "ssd"`,
		`volume near: It cannot be written: it needs 1 node with a disk in rack "r2"`)
	mentions(t, cli(t, n1, "volume", "show", "pair"), "cannot be written")

	cli(t, n1, "disk", "add", "n2", tempDir(t))
	cli(t, n1, "status", "--check")
}

func TestStatusWarnsOfAVolumeBeyondTheLargestFile(t *testing.T) {
	t.Parallel()
	xfs := rig.Mount(t, "xfs", rig.SmallestXFS)
	s := strictServer(t, xfs, rig.Mount(t, "ext4", 64*mib))
	cli(t, s, "volume", "create", "large", "--size", "20TiB")
	cli(t, s, "status", "--check")
	cli(t, s, "disk", "remove", "n1:"+xfs)
	mentions(t, cli(t, s, "status", "--all"), "volume large: Writes near its end will fail", "add disks with XFS")
}

func TestAVolumeOutgrowsExt4AsAdvised(t *testing.T) {
	t.Parallel()
	xfs := rig.Mount(t, "xfs", 4<<30)
	s := strictServer(t, rig.Mount(t, "ext4", 4<<30))
	const size = 16<<40 - 4*mib // its last extent group cannot be completed on ext4
	r := connect(t, s, volume(t, s, "v", fmt.Sprint(size)))
	writeNoise(t, r, 1, size-mib, size)
	cli(t, s, "disk", "add", "n1", xfs)
	resize := []string{"volume", "resize", "v", "--size", "17TiB"}
	asAdvised(t, s, cliRefuses(t, s, 1, resize...), "disk drain")
	adviceOf(t, s, "DiskEmpty", "")
	cli(t, s, resize...)
	verifyNoise(t, r, 1, size-mib, size)
}

func TestAnOccupiedDiskIsRemovedAsAdvised(t *testing.T) {
	t.Parallel()
	xfs := rig.Mount(t, "xfs", 1<<30)
	s := strictServer(t, rig.Mount(t, "ext4", 256*mib))
	r := connect(t, s, volume(t, s, "v", "4MiB"))
	writeNoise(t, r, 1, 0, mib)
	cli(t, s, "volume", "set", "v", "--snapshot-schedule", "@yearly")
	cli(t, s, "status", "--check") // a schedule needs no reflink

	cli(t, s, "disk", "add", "n1", xfs)
	cli(t, s, "rebalance", "pause")
	occupied := cliRefuses(t, s, 1, "disk", "remove", "n1:"+s.Disks[0])
	cli(t, s, "disk", "drain", "n1:"+s.Disks[0])
	asAdvised(t, s, adviceOf(t, s, "Drain", "is paused"), "rebalance resume")
	asAdvised(t, s, occupied, "disk drain")
	asAdvised(t, s, adviceOf(t, s, "DiskEmpty", ""), "disk remove")
	cli(t, s, "snapshot", "create", "v", "first")
	awaitHealth(t, s)
}
