package cluster_test

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// The rates are a tenth of 1 GbE and of a consumer SSD, so that a test needs little CPU time.
const (
	slowLink = 100_000_000 / 8
	slowDisk = 8 * mib

	// longestWait is how long a client waits for any reply before it fails the test.
	longestWait = 3 * time.Minute
)

// overloadLasts is how long the clients keep their queues full.
func overloadLasts() time.Duration {
	if soak {
		return 2 * time.Minute
	}
	return 15 * time.Second
}

// saturated is three servers with the chart's defaults, whose links and disks a test can slow down.
type saturated struct {
	*rig.Cluster
	disks   []*loopdisk.Disk
	volumes []*loadedVolume
	foreign []func() error // each stops another program on a disk
}

type loadedVolume struct {
	name    string
	uris    cluster.URIs
	primary *cluster.Server
	entry   *cluster.Server // the client's server, which counts its requests
	size    int64
	conn    *client.Client
	writer  *rig.Writer
}

// saturate runs a test in parallel with others, in a network of its own.
func saturate(t *testing.T, test func(*saturated)) {
	t.Parallel()
	if !ownNetwork(t) {
		return
	}
	testkit.Need(t, "tc", "nsenter")
	c, spec := new(saturated), rig.Spec{TLS: true, Namespaces: true}
	for range 3 {
		disk := loopdisk.MountPaced(t, 2<<30)
		c.disks, spec.Overrides = append(c.disks, disk), append(spec.Overrides, cluster.Options{Disks: []string{disk.Point}})
	}
	c.Cluster = rig.Start(t, spec)
	defer c.relieve(t) // a server that waits for its disk cannot be killed
	test(c)
}

func (c *saturated) limitLinks(t *testing.T, rate int64) {
	for _, s := range c.Servers {
		testkit.Check(t, s.In.Limit(rate))
	}
}

func (c *saturated) paceDisks(p loopdisk.Pace) {
	for _, d := range c.disks {
		d.SetPace(p)
	}
}

func (c *saturated) slowLinks(t *testing.T) { c.limitLinks(t, slowLink) }
func (c *saturated) slowDisks(*testing.T)   { c.paceDisks(loopdisk.Pace{Rate: slowDisk}) }

// occupyDisks lets another program keep every disk's queue so long.
func (c *saturated) occupyDisks(t *testing.T, queue time.Duration) {
	for _, d := range c.disks {
		c.foreign = append(c.foreign, testkit.Must(d.Occupy(int64(queue.Seconds()*slowDisk))))
	}
	c.slowDisks(t)
}

// relieve gives all links and disks their full speed, and stops the other programs.
func (c *saturated) relieve(t *testing.T) {
	c.paceDisks(loopdisk.Pace{})
	for _, d := range c.disks {
		testkit.Check(t, d.Resume())
	}
	for _, stop := range c.foreign {
		testkit.Check(t, stop())
	}
	c.limitLinks(t, 0)
}

// dial connects through a server's UNIX socket, so the client itself uses no link.
func (v *loadedVolume) dial(t *testing.T, entry *cluster.Server) (*client.Client, error) {
	return client.Dial(t.Context(), client.Target{Network: "unix", Address: entry.Socket, Export: v.uris.Export()}, client.Config{Timeout: longestWait})
}

// add creates n allocated volumes of three replicas, pins their primary, and connects through entry.
func (c *saturated) add(t *testing.T, n int, size int64, primary, entry *cluster.Server) {
	for range n {
		v := &loadedVolume{name: fmt.Sprint("v", len(c.volumes)), primary: primary, entry: entry, size: size}
		v.uris = volume(t, c.Servers[0], v.name, fmt.Sprint(size), "--replicas", "3", "--rack", primary.Rack)
		first := rig.Dial(t, primary, v.uris)
		testkit.Check(t, first.WriteDurable(noise(1, 0, rig.BlockSize), size-rig.BlockSize))
		testkit.Check(t, first.Close())
		testkit.Succeeds(t, time.Minute, func() error {
			_, err := primary.CLI(t.Context(), "volume", "move", v.name, "--to", primary.Node)
			return err
		})
		v.conn = testkit.Must(v.dial(t, entry))
		t.Cleanup(v.conn.Abort)
		c.volumes = append(c.volumes, v)
	}
}

// bulk keeps so many writes of 1 MiB in flight, at the start of a volume.
func bulk(depth int) rig.Load {
	load := rig.Load{Size: mib, Depth: depth}
	for i := range int64(depth) {
		load.Offsets = append(load.Offsets, i*mib)
	}
	return load
}

func (c *saturated) startLoad(t *testing.T, load rig.Load) {
	for _, v := range c.volumes {
		v.writer = rig.StartWriter(t, v.conn, load)
	}
}

// drain waits for every request in flight.
func (c *saturated) drain(t *testing.T) {
	t.Helper()
	var writers []*rig.Writer
	for _, v := range c.volumes {
		writers = append(writers, v.writer)
	}
	began := time.Now()
	rig.Drain(t, writers...)
	var sum rig.Progress
	for _, w := range writers {
		p := w.Progress()
		sum = rig.Progress{Writes: sum.Writes + p.Writes, LongestPause: max(sum.LongestPause, p.LongestPause)}
	}
	t.Logf("%d writes, the slowest in %v; the last ended %v after the load", sum.Writes, sum.LongestPause, time.Since(began))
}

// verify reads every volume back at full speed, and compares the replicas on some servers with it.
func (c *saturated) verify(t *testing.T, servers ...*cluster.Server) {
	t.Helper()
	c.relieve(t)
	for _, v := range c.volumes {
		testkit.Check(t, v.writer.Verify())
		testkit.Check(t, v.conn.Flush())
		c.AwaitInSync(t, v.name, len(servers))
		want, got := make([]byte, v.size), make([]byte, v.size)
		testkit.Must(v.conn.ReadAt(want, 0))
		for _, s := range servers {
			if err := rig.ReadReplica(s.Disks[0], v.uris.VolumeID(), got, 0); err != nil || !slices.Equal(got, want) {
				t.Errorf("the replica of %s on %s differs from what the client read; error: %v", v.name, s.Node, err)
			}
		}
	}
}

// upsets returns the events that take a server or a replica for dead.
func (c *saturated) upsets(t *testing.T) []event {
	return eventsOf(t, c.Servers[0], metadata.MemberLeft, metadata.PrimaryGranted, metadata.NodeDown, metadata.DiskFailed)
}

// connections returns the established links and relayed sessions, at the end that accepted them.
func (c *saturated) connections(t *testing.T) (all []string) {
	const established = "01"
	for _, s := range c.Servers {
		kinds := map[int64]string{int64(s.Ports.Replica): "link", int64(s.Ports.NBD): "relayed session"}
		for _, table := range []string{"tcp", "tcp6"} {
			text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/net/%s", s.In.Namespace(), table)) // IPv6 may be missing
			for line := range strings.Lines(string(text)) {
				f := strings.Fields(line)
				_, local, _ := strings.Cut(f[1], ":")
				if port, _ := strconv.ParseInt(local, 16, 32); kinds[port] != "" && f[3] == established {
					all = append(all, fmt.Sprintf("%s to %s from %s", kinds[port], s.Node, f[2][len(f[2])-len("00000000:0000"):]))
				}
			}
		}
	}
	return all
}

// calm is the state of a cluster before its load.
type calm struct {
	*saturated
	events int
	open   []string
}

// settle waits until nothing is left to happen without a load.
func (c *saturated) settle(t *testing.T) calm {
	c.AwaitVoters(t)
	for _, v := range c.volumes {
		c.AwaitInSync(t, v.name, 3)
		testkit.Check(t, v.conn.WriteDurable(noise(1, 0, rig.BlockSize), v.size-rig.BlockSize)) // opens the links
	}
	// A probe's connection does not outlast the command in between.
	first, events, second := c.connections(t), len(c.upsets(t)), c.connections(t)
	open := slices.DeleteFunc(first, func(x string) bool { return !slices.Contains(second, x) })
	if len(open) < 2*len(c.volumes) {
		t.Fatalf("%d volumes have only these connections: %q", len(c.volumes), open)
	}
	return calm{c, events, open}
}

// keptConnections checks that no link or relayed session has closed.
func (c calm) keptConnections(t *testing.T) {
	t.Helper()
	now := c.connections(t)
	if closed := slices.DeleteFunc(slices.Clone(c.open), func(x string) bool { return slices.Contains(now, x) }); len(closed) > 0 {
		t.Errorf("%d of %d connections were closed, such as %q", len(closed), len(c.open), closed[:min(len(closed), 4)])
	}
}

// keptRoles checks that no replica was marked out, no primary changed, and no server was down.
func (c calm) keptRoles(t *testing.T) {
	t.Helper()
	for _, e := range c.upsets(t)[c.events:] {
		t.Errorf("%s %s: %s", e.Type, e.Volume, e.Message)
	}
	if t.Failed() {
		c.logLostReplicas(t)
	}
}

// logLostReplicas prints why primaries gave replicas up, which events do not say.
func (c *saturated) logLostReplicas(t *testing.T) {
	for _, s := range c.Servers {
		for line := range strings.Lines(s.Log()) {
			if strings.Contains(line, "is out of service") {
				t.Logf("%s: %s", s.Node, line)
			}
		}
	}
}

// endures runs a load until meanwhile returns. Every request must finish, once, and nothing be taken
// for dead.
func (c calm) endures(t *testing.T, load rig.Load, meanwhile func()) {
	t.Helper()
	executed := func(v *loadedVolume) int64 {
		return int64(metric(t, v.entry, "gabion_volume_bytes_total", v.uris.VolumeID(), `op="write"`))
	}
	var before []int64
	for _, v := range c.volumes {
		before = append(before, executed(v))
	}
	io := c.IO(t)
	c.startLoad(t, load)
	meanwhile()
	c.keptConnections(t) // before the first volume becomes idle
	c.drain(t)
	c.keptRoles(t)
	var total int64
	for i, v := range c.volumes {
		sent := v.writer.Progress().Writes * int64(load.Size)
		total += sent
		if got := executed(v) - before[i]; got != sent {
			t.Errorf("%s has completed writes of %d bytes for the client's %d", v.name, got, sent)
		}
	}
	// Checksums and journals add little to large writes, so an excess is a replay or a resync.
	if written := c.IO(t).Sub(io).WrittenBytes; load.Size == mib && written > 3*total*5/4 {
		t.Errorf("three disks have written %d MiB for the clients' %d", written/mib, total/mib)
	}
	c.verify(t, c.Servers...)
}

func overload() { time.Sleep(overloadLasts()) }
