package cluster_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
	"github.com/gabion-storage/gabion/test/vm/host"
)

// machines configures virtual machines, whose power can be cut.
type machines struct {
	template *host.Machine
	disks    map[string]string // images, by node
}

// kernels fetches and builds the components of the VMs, which needs the network. GABION_VM is a
// series of Debian's cloud kernels, as for `make vm`. VMs are too slow for every test run.
func kernels(t *testing.T) (root string, kernel *host.Kernel) {
	t.Helper()
	series, _, _ := strings.Cut(os.Getenv("GABION_VM"), ",")
	if series == "" {
		t.Skip("it boots virtual machines: run make power")
	}
	root, found, err := host.Prepare(t.Context(), "", os.Stderr, series)
	testkit.Check(t, err)
	return root, found[0]
}

func newMachines(t *testing.T, root string, kernel *host.Kernel) *machines {
	t.Helper()
	dir := tempDir(t)
	first, gabion := filepath.Join(dir, "init"), filepath.Join(dir, "gabion")
	testkit.Check(t, host.Build(t.Context(), first, "./test/vm/guest/init"))
	path, err := filepath.Abs(gabionPath)
	testkit.Check(t, err)
	testkit.Check(t, os.Symlink(path, gabion))
	m, err := host.NewMachine(t.Context(), dir, root, kernel, first, gabion)
	testkit.Check(t, err)
	return &machines{m, map[string]string{}}
}

// in changes a server's options so that it runs in its own VM in its rack.
func (m *machines) in(t *testing.T, node string, o cluster.Options) cluster.Options {
	t.Helper()
	own := *m.template
	own.Data = fmt.Sprintf("%s.%d", own.Data, len(m.disks))
	m.disks[node] = own.Data
	testkit.Check(t, host.WriteDataDisk(t.Context(), own.Data))
	o.Disks = []string{filepath.Join(cluster.MachineDir, "disk")}
	o.Machine = func(args []string, ports []int) []string {
		const memory = 512
		return own.Node(memory, 1, ports, fmt.Sprintf("mkdir -p %[1]s/data %[1]s/disk; exec /gabion/bin/gabion %s", cluster.MachineDir, strings.Join(args, " ")))
	}
	return o
}

// open cuts the power of a server's machine and mounts its disk here.
func (m *machines) open(t *testing.T, s *cluster.Server) {
	t.Helper()
	s.Kill()
	point := tempDir(t)
	system(t, "mount", "-o", "loop", m.disks[s.Node], point)
	t.Cleanup(func() { loopdisk.Unmount(point) })
	s.Disks = []string{filepath.Join(point, "disk")}
}

// powerCut is a power loss, which gives the machine's peers no notice.
func powerCut() trouble {
	return trouble{
		name:  "without power",
		begin: func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.Cut()); s.Kill() },
		end:   func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.Heal()); ready(t, s) },
	}
}

// Replica machines lose power under load, while the client and the primary stay up. There is no
// error or long pause, and each replica returns and is resynced. Then all machines lose power at
// once, and clients are told of any loss. In the end every disk has all flushed data.
func TestPowerOfMembers(t *testing.T) {
	root, kernel := kernels(t)
	if !ownNetwork(t) {
		return
	}
	random, m := seeded(t), newMachines(t, root, kernel)
	// n1 runs on the host, because three emulated machines would hardly agree on a leader.
	r := startWithVolume(t, "24MiB", partitionable(ownLogDisk(t), m.in(t, "n2", buffered()), m.in(t, "n3", cluster.Options{})))
	emulated := r.Servers[1:]
	l := newLoad(t, "v", r.uris, false)
	testkit.Check(t, connect(t, r.Servers[0], r.uris).zero(0, loadGrain)) // allocates all replicas
	r.whole(t)
	stop := l.calmly(r.dial(t), random, emulatedPause)
	for round := range scaled(1, 10) {
		victim := emulated[round%len(emulated)] // n2 first, because it has a page cache to lose
		<-time.After(time.Duration(random.Int64N(int64(time.Second))))
		ended, whole := r.suffer(t, victim, powerCut())
		t.Logf("%s has everything %v after it was back", victim.Node, whole.Sub(ended))
	}
	longest, err := stop()
	testkit.Check(t, err)
	t.Logf("%d requests, the longest answer took %v", l.acked, longest)
	if longest > longestPause {
		t.Errorf("an answer took %v", longest)
	}
	l.settle(t, r.Servers[0], 0)
	testkit.Check(t, connect(t, r.Servers[0], r.uris).flush())
	tenants := r.tenants(t) // only now: dirty bits are cleared while a volume is served
	rest(tenants)
	for range scaled(1, 10) {
		survive(t, tenants, random, emulatedPause, outage{unplugged: r.Servers})
	}
	for _, s := range r.Servers[1:] {
		m.open(t, s)
	}
	r.identical(t)
	identical(t, tenants)
}

// emulatedPause is the delay between requests to emulated machines.
const emulatedPause = 100 * time.Millisecond

// The primary's machine loses power under load. The client continues through another server, which
// has all acknowledged writes, and the machine is resynced when it returns.
func TestPowerOfPrimary(t *testing.T) {
	root, kernel := kernels(t)
	if !ownNetwork(t) {
		return
	}
	random, m := seeded(t), newMachines(t, root, kernel)
	r := startWithVolume(t, "24MiB", partitionable(m.in(t, "n1", buffered()))) // so that n1 loses its page cache
	emulated := r.Servers[0]
	l, c := newLoad(t, "v", r.uris, false), r.Follow(t, r.uris)
	testkit.Check(t, c.Zero(0, loadGrain, true)) // allocates all replicas
	epoch := show(t, emulated, "v").CacheEpoch
	for round := range scaled(1, 10) {
		r.whole(t)
		r.leader(t) // all are voters, so any one may fail
		if round > 0 {
			cli(t, emulated, "volume", "move", "v", "--to", emulated.Node)
		}
		stop := l.calmly(c, random, emulatedPause)
		<-time.After(time.Second + time.Duration(random.Int64N(int64(time.Second))))
		_, moved, again := r.strike(t, blow{trouble: powerCut()})
		pause, err := stop()
		testkit.Check(t, err)
		t.Logf("longest answer %v, another had the grant after %v, all copies counted %v after it was back; %d requests so far", pause, moved, again, l.acked)
		if pause > slack*4*time.Second {
			t.Errorf("an answer took %v", pause)
		}
		l.judge(t, c, round)
	}
	if now := show(t, emulated, "v").CacheEpoch; now != epoch {
		t.Errorf("cache epoch %d became %d, though only one copy at a time lost anything", epoch, now)
	}
	testkit.Check(t, c.Flush())
	m.open(t, emulated)
	r.identical(t)
}

// All machines lose power while they save a snapshot's blocks, take a snapshot, or delete one. Every
// acknowledged snapshot then has exactly the content that its volume had. One volume has its only
// replica in the VM, so that no repair can hide a loss.
func TestPowerWithSnapshots(t *testing.T) {
	root, kernel := kernels(t)
	if !ownNetwork(t) {
		return
	}
	random, m := seeded(t), newMachines(t, root, kernel)
	c := rig.Start(t, partitionable(ownLogDisk(t), ownLogDisk(t), m.in(t, "n3", cluster.Options{})))
	c.AwaitVoters(t)
	p := &snapshotCuts{Cluster: c, emulated: c.Servers[2], random: random}
	p.addVolume(t, "replicated", c.Servers...)
	p.addVolume(t, "single", p.emulated)
	for range scaled(1, 5) {
		p.cutWhileSaving(t)
		p.cutAfterTaking(t)
		p.cutWhileTaking(t)
		p.cutWhileDeleting(t)
	}
	if found := eventsOf(t, c.Servers[0], "BlocksRepaired", "BlocksLost"); len(found) > 0 {
		t.Errorf("power cuts damaged data: %v", found)
	}
	m.open(t, p.emulated)
	p.verifyDisks(t)
}

// calmly sends a few requests at a time until the returned function is called, which returns the
// maximum latency. No request may fail. Pauses leave emulated machines time for their other work.
func (l *load) calmly(c *client.Client, random *rand.Rand, pause time.Duration) (stop func() (longest time.Duration, err error)) {
	quit, over := make(chan struct{}), make(chan error)
	var longest time.Duration
	go func() {
		for {
			began := time.Now()
			if err := l.few(c, random); err != nil {
				over <- err
				return
			}
			longest = max(longest, time.Since(began))
			select {
			case <-quit:
				over <- nil
				return
			case <-time.After(pause):
			}
		}
	}()
	return func() (time.Duration, error) {
		close(quit)
		err := <-over
		return longest, err
	}
}

// few sends some requests and waits for their answers.
func (l *load) few(c *client.Client, random *rand.Rand) error {
	pending, done := map[*client.Call]request{}, make(chan *client.Call, loadDepth)
	defer func() { l.giveUp(maps.Values(pending)) }()
	for range 1 + random.IntN(loadDepth) {
		q, call := l.next(random)
		pending[call], call.Done = q, done
		c.Start(call)
	}
	for len(pending) > 0 {
		call := <-done
		if call.Err != nil {
			return call.Err
		}
		l.answered(pending[call])
		delete(pending, call)
	}
	return nil
}
