package cluster_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// These tests run the commands that the status suggests. test/advice.txt lists the other such tests.

// adviceOf waits for a cause whose next step has some words, and returns that step.
func adviceOf(t *testing.T, at *cluster.Server, kind, words string) (next string) {
	t.Helper()
	service := api(t, at)
	testkit.Succeeds(t, time.Minute, func() error {
		status, err := service.GetStatus(t.Context(), &metapb.GetStatusRequest{})
		for _, c := range status.GetCauses() {
			if next = c.GetNextStep(); c.GetKind() == kind && strings.Contains(next, words) {
				return nil
			}
		}
		return errors.Join(err, fmt.Errorf("no %s with %q in %v", kind, words, status.GetCauses()))
	})
	t.Logf("%s: %s", kind, next)
	return next
}

func awaitHealth(t *testing.T, at *cluster.Server) {
	t.Helper()
	service := api(t, at)
	testkit.Succeeds(t, 90*time.Second, func() error {
		status, err := service.GetStatus(t.Context(), &metapb.GetStatusRequest{})
		if len(status.GetConditions()) > 0 {
			return fmt.Errorf("the status has %v", status.GetConditions())
		}
		return err
	})
}

// withDeadThird starts three servers with a volume, and kills the third.
func withDeadThird(t *testing.T, rebuildAfter string) (c *racks, n1, n3 *cluster.Server) {
	t.Helper()
	c = startWithVolume(t, "4MiB", rig.Spec{Flags: []string{"--rebuild-after", rebuildAfter}})
	n1, n3 = c.Servers[0], c.Servers[2]
	writeNoise(t, connect(t, n1, c.uris), 1, 0, mib)
	c.AwaitVoters(t)
	n3.Kill()
	return c, n1, n3
}

func suggestsNoDrain(t *testing.T, at *cluster.Server) {
	t.Helper()
	if status := cli(t, at, "status", "--all"); advice.Find(status, "node drain") != nil {
		t.Errorf("a drain would be refused, but:\n%s", status)
	}
}

func TestAdviceForADeadNode(t *testing.T) {
	t.Parallel()
	c, n1, n3 := withDeadThird(t, "0")
	next := adviceOf(t, n1, "NodeDown", "")
	suggestsNoDrain(t, n1)
	erase(t, n3, "data", "disk")
	asAdvised(t, n1, next, "node readmit")
	asAdvised(t, n1, cliRefuses(t, n1, 1, "node", "drain", "n3"), "node readmit")
	ready(t, n3)
	c.Add(t)
	awaitHealth(t, n1)

	holder := n3
	if !strings.Contains(cli(t, n1, "volume", "map", "v"), "n3") {
		holder = c.Servers[3]
	}
	holder.Kill()
	next, refusal := adviceOf(t, n1, "NodeDown", ""), cliRefuses(t, n1, 1, "node", "remove", holder.Node)
	asAdvised(t, n1, next, "node drain")
	asAdvised(t, n1, refusal, "node drain")
	asAdvised(t, n1, adviceOf(t, n1, "NodeDown", "holds no volume data"), "node remove")
	awaitHealth(t, n1)
}

// A new server takes the Raft address and the disk of a dead one.
func TestAdviceForASuccessorWithAnotherName(t *testing.T) {
	t.Parallel()
	c := rig.Start(t, rig.Spec{Servers: 2, Flags: []string{"--default-replicas", "1"}})
	n1, n2 := c.Servers[0], c.Servers[1]
	u := volume(t, n1, "v", "4MiB", "--rack", n2.Rack)
	writeNoise(t, connect(t, n1, u), 1, 0, mib)
	n3 := c.Prepare(t, cluster.Options{Disks: []string{}})
	n3.Ports.Raft = n2.Ports.Raft
	n2.Kill()
	mentions(t, refused(t, n3), `is in use by node "n2"`, "try again when it has been silent")
	service := api(t, n1)
	testkit.Eventually(t, time.Minute, "n2 has been silent for long enough", func() bool {
		_, err := service.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: "n2"})
		return strings.Contains(fmt.Sprint(err), "hold data")
	})
	ready(t, n3)

	mentions(t, cliRefuses(t, n1, 1, "disk", "add", "n3", n2.Disks[0]), "add it to this server's --disk")
	n3.Disks = n2.Disks
	restartWith(t, n3, n3.Flags...)
	asAdvised(t, n1, adviceOf(t, n1, "NodeDown", "holds no volume data"), "node remove")
	verifyNoise(t, connect(t, n1, u), 1, 0, mib)
	awaitHealth(t, n1)
}

func TestAdviceForALostRack(t *testing.T) {
	t.Parallel()
	c, n1, _ := withDeadThird(t, "1s")
	mentions(t, adviceOf(t, n1, "NodeDown", "cannot move"), "gabion node readmit n3")
	suggestsNoDrain(t, n1)
	c.AddWith(t, cluster.Options{Rack: n1.Rack})
	asAdvised(t, n1, adviceOf(t, n1, "NodeDown", "if node n3 will not return"), "node drain")
	asAdvised(t, n1, adviceOf(t, n1, "NodeDown", "holds no volume data"), "node remove")
	c.AwaitInSync(t, "v", 3) // two racks cannot be healthy: the quorum depends on one of them
}

func TestAdviceForARackOfTwoNodes(t *testing.T) {
	t.Parallel()
	spare := tempDir(t)
	c := startWithVolume(t, "4MiB", rig.Spec{Flags: []string{"--rebuild-after", "0", "--scrub-interval", "5s"}})
	n1, n3 := c.Servers[0], c.Servers[2]
	writeNoise(t, connect(t, n1, c.uris), 1, 0, mib)
	c.AwaitVoters(t) // before n4 joins, so that the quorum survives its rack
	n4 := c.AddWith(t, cluster.Options{Rack: n3.Rack, Disks: []string{}})
	n3.Kill()
	n4.Kill()
	c.AddWith(t, cluster.Options{Disks: []string{}})
	mentions(t, adviceOf(t, n1, "RackDown", ""), "gabion node readmit n3")
	suggestsNoDrain(t, n1)

	// The schedule skips a degraded volume.
	asAdvised(t, n1, adviceOf(t, n1, "ScrubOverdue", ""), "volume scrub")
	if status := cli(t, n1, "status"); strings.Contains(status, "overdue") {
		t.Errorf("after the scrub:\n%s", status)
	}

	cli(t, n1, "disk", "add", "n5", spare)
	asAdvised(t, n1, adviceOf(t, n1, "RackDown", "If node n3 will not return"), "node drain")
	asAdvised(t, n1, adviceOf(t, n1, "RackDown", "hold no volume data"), "node remove")
	asAdvised(t, n1, adviceOf(t, n1, "NodeDown", "holds no volume data"), "node remove")
	awaitHealth(t, n1)
}

func TestAdviceForTheFailedDiskOfARack(t *testing.T) {
	t.Parallel()
	c := startWithVolume(t, "4MiB", rig.Spec{Flags: []string{"--rebuild-after", "1s"}})
	n1, n3 := c.Servers[0], c.Servers[2]
	writeNoise(t, connect(t, n1, c.uris), 1, 0, mib)
	testkit.Check(t, n3.Stop())
	erase(t, n3, "disk")
	ready(t, n3)
	c.AddWith(t, cluster.Options{Rack: n1.Rack})
	asAdvised(t, n1, adviceOf(t, n1, "DiskFailed", "to rebuild in the other racks"), "disk drain")
	cli(t, n1, advised(t, n1, "holds no volume data", "disk remove")...)
	awaitHealth(t, n1)
}

func TestAdviceForADiskThatIsNoMountPoint(t *testing.T) {
	t.Parallel()
	spare := rig.Mount(t, "xfs", rig.SmallestXFS)
	s := rig.New(rig.Spec{Flags: []string{"--default-replicas", "1"}}).Add(t)
	restartWith(t, s, "--require-mounts")
	r := connect(t, s, volume(t, s, "v", "4MiB"))
	writeNoise(t, r, 1, 0, mib)
	asAdvised(t, s, adviceOf(t, s, "ServerProblem", "--require-mounts"), "disk replace", "DISK=n1:"+s.Disks[0], "PATH="+spare)
	awaitHealth(t, s)
	verifyNoise(t, r, 1, 0, mib)
}

// leaveFree fills a file system up to a percentage of its size.
func leaveFree(t *testing.T, dir string, percent uint64) {
	t.Helper()
	var fs unix.Statfs_t
	testkit.Check(t, unix.Statfs(dir, &fs))
	system(t, "fallocate", "-l", fmt.Sprint((fs.Bavail-fs.Blocks*percent/100)*uint64(fs.Bsize)), filepath.Join(dir, "ballast"))
}

func TestAdviceForADiskWithoutRoom(t *testing.T) {
	t.Parallel()
	for kind, percentFree := range map[string]uint64{"DiskNearlyFull": 9, "DiskFull": 1} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			disk, spare := rig.Mount(t, "xfs", 512*mib), rig.Mount(t, "xfs", 2<<30)
			c := startWithVolume(t, "96MiB", rig.Spec{Overrides: []cluster.Options{2: {Disks: []string{disk}}}})
			n1 := c.Servers[0]
			writeNoise(t, connect(t, n1, c.uris), 1, 0, 96*mib)
			leaveFree(t, disk, percentFree)
			asAdvised(t, n1, adviceOf(t, n1, kind, ""), "disk add", "PATH="+spare)
			awaitHealth(t, n1)
		})
	}
}

func TestAdviceForDisksOnOneFileSystem(t *testing.T) {
	t.Parallel()
	dir, spare := tempDir(t), rig.Mount(t, "xfs", rig.SmallestXFS)
	disks := []string{filepath.Join(dir, "1"), filepath.Join(dir, "2")}
	testkit.Check(t, errors.Join(os.Mkdir(disks[0], 0o700), os.Mkdir(disks[1], 0o700)))
	s := rig.New(rig.Spec{}).AddWith(t, cluster.Options{Disks: disks, Flags: []string{"--default-replicas", "1"}})
	asAdvised(t, s, adviceOf(t, s, "SharedFileSystem", ""), "disk replace", "PATH="+spare)
	awaitHealth(t, s)
}

func TestAdviceForACorruptingDisk(t *testing.T) {
	t.Parallel()
	spare := rig.Mount(t, "xfs", 2<<30)
	c := &racks{Cluster: rig.Start(t, rig.Spec{Flags: []string{"--corruption-limit", "1"}})}
	n1, n2 := c.Servers[0], c.Servers[1]
	v := c.specimen(t, n1, "v", 4*mib)
	v.corrupt(t, n2, mib)
	scrubVolume(t, n1, "v")
	asAdvised(t, n1, adviceOf(t, n1, "DiskCorrupting", "no other disk"), "disk add", "PATH="+spare)
	cli(t, n1, advised(t, n1, "holds no volume data", "disk remove")...)
	awaitHealth(t, n1)
}
