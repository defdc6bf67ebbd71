package scenario

import (
	"fmt"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/vm/lab"
)

func saturation() []lab.Scenario {
	const timeout = 10 * time.Minute
	return []lab.Scenario{
		{Name: "saturation/disks", Run: fullDisks, Timeout: timeout},
		{Name: "saturation/link-tls", Run: fullLink, Timeout: timeout},
		{Name: "saturation/read", Run: readBehindQueue, Timeout: timeout},
		{Name: "saturation/frozen", Run: frozenOnFullDisks, Timeout: timeout},
		{Name: "saturation/killed", Run: killedOnFullLink, Timeout: timeout},
	}
}

// Five devices keep ten seconds of the bottleneck's work in flight, in writes of 1 MiB. The rates are
// low, because every byte costs the emulator much time.
const (
	busyDevices = 5

	slowDiskRate, slowDiskDepth = 5 * mib, 10
	slowLinkRate, slowLinkDepth = 2 * mib, 4
)

// overloaded is three servers, and devices whose primary is the last one.
type overloaded struct {
	t       *lab.T
	servers []*lab.Server
	disks   []*loopdisk.Disk // nil unless they can be slow
	node    *lab.Plugin
	volumes []*lab.Volume
	paths   []string
	writers []*lab.Bulk
}

func onPacedDisks(t *lab.T, devices int) *overloaded {
	c := &overloaded{t: t, servers: t.NewRacks()}
	for _, s := range c.servers {
		c.disks = append(c.disks, t.PacedDiskOf(s, 1024))
		s.Start()
	}
	t.LoadDriver()
	c.node = t.Plugin()
	c.attach(c.node, devices)
	return c
}

func withTLS(t *lab.T) *overloaded {
	c := &overloaded{t: t, servers: t.NewRacks()}
	t.StartSecure(c.servers...)
	controller, node := securePlugins(t, c.servers[0])
	c.node = node
	c.attach(controller, busyDevices)
	awaitEncrypted(t)
	return c
}

func (c *overloaded) primary() *lab.Server { return c.servers[2] }

func (c *overloaded) attach(controller *lab.Plugin, devices int) {
	for i := range devices {
		spec := lab.VolumeSpec{Name: fmt.Sprint("v", i), Size: slowDiskDepth * mib, Block: true, Parameters: map[string]string{"replicas": "3"}}
		v := c.t.Volume(controller, c.node, spec)
		v.Create()
		v.Publish()
		awaitCLI(c.t, c.servers[0], "volume", "move", v.Name, "--to", c.primary().Node()) // pins it
		v.Stage()
		path := v.PublishTo("pod")
		c.t.Write(path, "allocated")
		c.volumes, c.paths = append(c.volumes, v), append(c.paths, path)
	}
	await(c.t, "any server can be missed", func() bool {
		status := c.servers[0].CLI("status")
		return strings.Contains(status, "survives the loss of any one server") && strings.Contains(status, "All is well")
	})
	c.t.Settle()
}

func (c *overloaded) paceDisks(rate int64) {
	for _, d := range c.disks {
		d.SetPace(loopdisk.Pace{Rate: rate})
	}
}

// slowDisks and slowLink create a bottleneck, and return the depth that overloads it.
func (c *overloaded) slowDisks() (depth int, relieve func()) {
	c.paceDisks(slowDiskRate)
	return slowDiskDepth, func() { c.paceDisks(0) }
}

func (c *overloaded) slowLink() (depth int, relieve func()) {
	return slowLinkDepth, c.t.Net().Limit(slowLinkRate)
}

func (c *overloaded) startWriters(depth int) {
	for _, path := range c.paths {
		c.writers = append(c.writers, c.t.Bulk(path, depth))
	}
}

// drain waits for every write, and returns their bytes.
func (c *overloaded) drain() (written int64) {
	for _, w := range c.writers {
		w.Stop()
	}
	for _, w := range c.writers {
		w.Wait()
		written += w.Written()
	}
	return written
}

func (c *overloaded) verify() {
	for _, w := range c.writers {
		w.Verify()
	}
	c.t.Logf("the devices hold their last writes")
	c.t.NoIOErrors()
}

// served returns the bytes of an operation that the servers have completed for their clients.
func (c *overloaded) served(op string) (sum int64) {
	for _, s := range c.servers {
		sum += int64(s.Metric("gabion_volume_bytes_total", `op="`+op+`"`))
	}
	return sum
}

func (c *overloaded) reconnects() (n int) {
	for _, v := range c.volumes {
		n += c.node.Reconnects(v)
	}
	return n
}

// undisturbed runs a load that returns its bytes. The servers must complete exactly those, without
// a reconnect, a mark-out or a change of primary.
func (c *overloaded) undisturbed(op string, load func() int64) {
	upsets := func() string {
		return c.servers[0].CLI("events", "--type", "MemberLeft,PrimaryGranted,NodeDown", "-o", "json")
	}
	events, reconnects, served, began := upsets(), c.reconnects(), c.served(op), time.Now()
	sent := load()
	c.t.Figure("%d KiB in %.1f s", sent>>10, time.Since(began).Seconds())
	if n := c.served(op) - served; n != sent {
		c.t.Errorf("the servers have completed %d KiB for the devices' %d", n>>10, sent>>10)
	}
	if n := c.reconnects() - reconnects; n > 0 {
		c.t.Errorf("%d reconnects", n)
	}
	if added := strings.TrimPrefix(upsets(), events); added != "" {
		c.t.Errorf("slow was taken for dead:\n%s", added)
	}
}

func (c *overloaded) endure(depth int, relieve func()) {
	defer relieve()
	c.undisturbed("write", func() int64 {
		c.startWriters(depth)
		c.t.Pause(time.Duration(c.t.Rounds(15, 120)) * time.Second)
		return c.drain()
	})
	relieve()
	c.verify()
}

func fullDisks(t *lab.T) {
	c := onPacedDisks(t, busyDevices)
	c.endure(c.slowDisks())
}

func fullLink(t *lab.T) {
	c := withTLS(t)
	c.endure(c.slowLink())
}

// readBehindQueue: another program keeps the primary's disk queue 5 s long. A read waits once.
func readBehindQueue(t *lab.T) {
	c := onPacedDisks(t, 1)
	_, relieve := c.slowDisks()
	defer relieve()
	stop, err := c.disks[2].Occupy(5 * slowDiskRate)
	t.Check(err, "the other program")
	t.Cleanup(func() { t.Check(stop(), "the other program") })
	t.Pause(time.Second) // the queue fills
	c.undisturbed("read", func() int64 {
		read := make(chan error, 1)
		go func() {
			_, err := lab.ReadDirect(c.paths[0], 0, 4096)
			read <- err
		}()
		t.Await(read, time.Minute, "the read")
		return 4096
	})
	t.NoIOErrors()
}

// outlive breaks the primary under overload. The other servers must take over in seconds, not after
// a timeout of 30 s, and every write must finish.
func (c *overloaded) outlive(depth int, relieve func(), fail func()) {
	const foundWithin = 20 * time.Second
	defer relieve()
	c.startWriters(depth)
	c.t.Pause(8 * time.Second) // the queues fill
	reconnects, began := c.reconnects(), time.Now()
	fail()
	for _, v := range c.volumes {
		await(c.t, "another server is the primary of "+v.Name, func() bool {
			node := c.servers[0].Serves(v)
			return node != "" && node != c.primary().Node()
		})
	}
	found := time.Since(began)
	if found > foundWithin {
		c.t.Errorf("the last volume got another primary after %v", found)
	}
	await(c.t, "every device reconnects", func() bool { return c.reconnects() >= reconnects+len(c.volumes) })
	moved := time.Since(began)
	c.drain()
	c.t.Figure("new primaries after %.1f s, devices reconnected after %.1f s, all writes ended after %.1f s; %d reconnects",
		found.Seconds(), moved.Seconds(), time.Since(began).Seconds(), c.reconnects()-reconnects)
	relieve()
	c.verify()
}

func frozenOnFullDisks(t *lab.T) {
	c := onPacedDisks(t, busyDevices)
	defer c.primary().Process().Thaw()
	depth, relieve := c.slowDisks()
	c.outlive(depth, relieve, c.primary().Process().Freeze)
}

func killedOnFullLink(t *lab.T) {
	c := withTLS(t)
	depth, relieve := c.slowLink()
	c.outlive(depth, relieve, c.primary().Kill)
	c.primary().Start()
}
