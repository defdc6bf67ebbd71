package cluster_test

import (
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const hangPause = 10 * time.Second

// A disk hangs under a volume in use. The client pauses briefly, the disk is reported and avoided,
// and the replica is rebuilt on the spare while the disk still hangs.
func TestHungDisk(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name, primary, mode string
		entry               int // the client's server
		hang                func(*loopdisk.Disk) error
	}{
		{"device under a replica", "n1", "direct", 0, (*loopdisk.Disk).Hang},
		{"device under the primary", "n3", "direct", 2, (*loopdisk.Disk).Hang},
		{"file system under the primary", "n3", "direct", 2, (*loopdisk.Disk).Freeze},
		{"device under the primary of a relay", "n3", "buffered", 0, (*loopdisk.Disk).Hang},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			disk := hangingDisk(t)
			c := newSpared(t, rig.Spec{Overrides: []cluster.Options{2: {Disks: []string{disk.Point}, Flags: []string{"--io-mode", tc.mode}}}})
			defer func() { testkit.Check(t, disk.Resume()) }()
			c.create(t, tc.primary)
			w := rig.StartWriter(t, rig.Dial(t, c.Servers[tc.entry], c.uris), steadyLoad())
			testkit.Check(t, tc.hang(disk))
			c.awaitNamed(t, "DiskHung", "hung")
			answersPromptly(t, c.Servers[2])
			if metric(t, c.Servers[2], "gabion_disk_hung") != 1 {
				t.Error("the metrics do not show the hung disk")
			}
			c.avoids(t)
			t.Logf("rebuilt after another %v", c.only(t, c.Servers[2]))
			if pause := w.Stop(t).LongestPause; pause > hangPause {
				t.Errorf("a write paused for %v", pause)
			}
			answersPromptly(t, c.Servers[2])
			testkit.Check(t, disk.Resume())
			c.awaitWell(t)
		})
	}
}

// The disk hangs just before a volume's first write, which no spare can take: the allocation goes
// ahead with two of three replicas, and the third catches up later.
func TestHungDiskDuringFirstAllocation(t *testing.T) {
	t.Parallel()
	for _, primary := range []string{"n3", "n1"} {
		t.Run("primary on "+primary, func(t *testing.T) {
			t.Parallel()
			disk := hangingDisk(t)
			r := startWithVolume(t, "24MiB", rig.Spec{Overrides: []cluster.Options{2: {Disks: []string{disk.Point}}}})
			defer func() { testkit.Check(t, disk.Resume()) }()
			cli(t, r.Servers[0], "volume", "move", "v", "--to", primary)
			conn := rig.Dial(t, r.Servers[2], r.uris)
			if granted := r.granted(t, r.Servers[0])(); granted != primary {
				t.Fatalf("the primary is %s", granted)
			}
			testkit.Check(t, disk.Hang())
			w := rig.StartWriter(t, conn, steadyLoad())
			w.Await(t, int64(len(steadyLoad().Offsets)))
			if pause := w.Stop(t).LongestPause; pause > hangPause {
				t.Errorf("the first write paused for %v", pause)
			}
			testkit.Check(t, disk.Resume())
			r.whole(t)
			r.identical(t)
		})
	}
}

// A device that answers only every three seconds never hangs for long, and is replaced all the same.
func TestSlowDisk(t *testing.T) {
	t.Parallel()
	disk := hangingDisk(t)
	c := newSpared(t, rig.Spec{Overrides: []cluster.Options{2: {Disks: []string{disk.Point}}}})
	c.create(t, "n3")
	w := rig.StartWriter(t, rig.Dial(t, c.Servers[0], c.uris), steadyLoad())
	func() {
		defer repeatedly(t, 3*time.Second, 10*time.Millisecond, disk.Hang, disk.Resume)()
		c.awaitNamed(t, "DiskSlow", "slow")
		testkit.Eventually(t, time.Minute, "the primary leaves", func() bool { return c.granted(t, c.Servers[0])() != "n3" })
		c.avoids(t)
		c.only(t, c.Servers[2])
	}()
	w.Stop(t)
	c.awaitWell(t)
}

// A server freezes again and again, never for long enough to count as down.
func TestFlappingServer(t *testing.T) {
	t.Parallel()
	c := newSpared(t, rig.Spec{})
	c.create(t, "n1")
	victim := c.Servers[2]
	w := rig.StartWriter(t, rig.Dial(t, c.Servers[0], c.uris), steadyLoad())
	testkit.Check(t, victim.Stop())
	ready(t, victim)
	c.awaitWell(t) // a restart is no flapping
	func() {
		signal := func(s syscall.Signal) func() error { return func() error { return victim.Signal(s) } }
		defer repeatedly(t, 3*time.Second, 2*time.Second, signal(syscall.SIGSTOP), signal(syscall.SIGCONT))()
		c.awaitNamed(t, "NodeFlapping", "flapping")
		c.only(t, victim)
	}()
	w.Stop(t)
	c.awaitWell(t)
}

// repeatedly applies a fault for one period and lifts it for the other, until stop is called.
func repeatedly(t *testing.T, on, off time.Duration, apply, lift func() error) (stop func()) {
	quit, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		for {
			if err := apply(); err != nil {
				t.Error(err)
			}
			<-time.After(on)
			if err := lift(); err != nil {
				t.Error(err)
			}
			select {
			case <-quit:
				return
			case <-time.After(off):
			}
		}
	}()
	return func() { close(quit); <-ended }
}

// A firewall drops the packets of one server's replica port, and of no other port.
func TestReplicaPortUnreachable(t *testing.T) {
	t.Parallel()
	if !ownNetwork(t) {
		return
	}
	c := newSpared(t, rig.Spec{Namespaces: true})
	c.create(t, "n1")
	victim := c.Servers[2]
	w := rig.StartWriter(t, rig.Dial(t, c.Servers[0], c.uris), steadyLoad())
	testkit.Check(t, victim.In.CutPorts(victim.Ports.Replica))
	c.awaitNamed(t, "ReplicaPortUnreachable", "unreachable")
	c.avoids(t)
	c.only(t, victim)
	if pause := w.Stop(t).LongestPause; pause > hangPause {
		t.Errorf("a write paused for %v", pause)
	}
	testkit.Check(t, victim.In.HealPorts(victim.Ports.Replica))

	// Now the same server reaches no other. That says nothing about their disks.
	others := slices.DeleteFunc(c.ports(func(p cluster.Ports) []int { return []int{p.Replica} }), func(p int) bool { return p == victim.Ports.Replica })
	testkit.Check(t, victim.In.CutPorts(others...))
	testkit.Eventually(t, 2*time.Minute, "only the isolated server is reported", func() bool {
		return slices.Equal(c.causes(t), []shownCause{{Kind: "ReplicaPathBroken", Object: "node n3"}})
	})
	if impaired := c.impaired(t); impaired != nil {
		t.Errorf("healthy disks are impaired: %v", impaired)
	}
	testkit.Check(t, victim.In.HealPorts(others...))
	c.awaitWell(t)
}
