package scenario

import (
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

func primary() []lab.Scenario {
	return []lab.Scenario{
		{Name: "primary/killed", Run: primaryKilled, Timeout: 5 * time.Minute},
		{Name: "primary/fails", Run: primaryFails, Timeout: 10 * time.Minute},
		{Name: "primary/plugin-away", Run: primaryAndPluginAway, Once: true, Timeout: 10 * time.Minute},
	}
}

// served is a volume with replicas on three servers that holds a file system under load.
type served struct {
	t       *lab.T
	servers []*lab.Server
	plugin  *lab.Plugin
	volume  *lab.Volume
	load    *lab.Load
}

func threeReplicas(t *lab.T) *served {
	t.LoadDriver()
	servers := t.NewRacks()
	for _, s := range servers {
		s.Start()
	}
	p := t.Plugin()
	return newServed(t, servers, p, p)
}

// newServed creates the volume on running servers, and starts its load.
func newServed(t *lab.T, servers []*lab.Server, controller, node *lab.Plugin) *served {
	c := &served{t: t, servers: servers, plugin: node}
	c.volume = t.Volume(controller, node, lab.VolumeSpec{Name: "v", Size: 32 * mib, Parameters: map[string]string{"replicas": "3"}})
	pod := c.volume.Up("pod")
	await(t, "any server can be missed", func() bool {
		return strings.Contains(c.servers[0].CLI("status"), "survives the loss of any one server")
	})
	c.load = t.LoadOf(lab.Shape{Workers: 2, Span: 256 << 10, Pace: 500 * time.Millisecond}, pod)
	return c
}

// whole waits until the primary reports all replicas in sync.
func (c *served) whole() {
	c.t.Eventually(time.Minute, "every copy counts", func() bool {
		c.t.Pause(200 * time.Millisecond)
		in := 0.0
		for _, s := range c.servers {
			in += s.Metric("gabion_volume_members", `state="in"`)
		}
		return in == float64(len(c.servers))
	})
}

// primary returns the volume's primary and one other server.
func (c *served) primary() (primary, bystander *lab.Server) {
	node := c.servers[0].Serves(c.volume)
	i := slices.IndexFunc(c.servers, func(s *lab.Server) bool { return s.Node() == node })
	if i < 0 {
		c.t.Fatalf("the volume is served by %q", node)
	}
	return c.servers[i], c.servers[(i+1)%len(c.servers)]
}

// outlive injects a fault into the primary. No write may fail or take more than three times the
// documented bound, and the replicas are equal in the end.
func (c *served) outlive(what string, promised time.Duration, hit func(primary *lab.Server), heal func(primary *lab.Server)) {
	primary, bystander := c.primary()
	c.load.Quiet(what, 3*promised, func() {
		hit(primary)
		c.load.Steady(time.Minute)
		if now := bystander.Serves(c.volume); now == primary.Node() {
			c.t.Errorf("%s: %s serves the volume still", what, now)
		}
		heal(primary)
		c.whole()
	})
}

func (c *served) killed() {
	c.outlive("the primary killed", 4*time.Second, (*lab.Server).Kill, (*lab.Server).Start)
}

// end verifies all that was written.
func (c *served) end() {
	c.load.Stop()
	c.t.NoIOErrors()
	c.volume.Down()
	for _, s := range c.servers[1:] {
		c.t.Sh("cmp", c.servers[0].Image(c.volume), s.Image(c.volume))
	}
	c.servers[0].CheckImage(c.volume)
}

// primaryKilled: the device continues through another server.
func primaryKilled(t *lab.T) {
	c := threeReplicas(t)
	for range t.Rounds(1, 20) {
		c.killed()
	}
	c.end()
}

// primaryFails: the primary stops responding (H83), or gives up the volume.
func primaryFails(t *lab.T) {
	c := threeReplicas(t)
	for range t.Rounds(1, 10) {
		c.outlive("the primary frozen", 5*time.Second, func(s *lab.Server) { s.Process().Freeze() }, func(s *lab.Server) { s.Process().Thaw() })
		c.outlive("the volume handed over", 500*time.Millisecond, func(s *lab.Server) { s.CLI("volume", "move", c.volume.Name) }, func(*lab.Server) {})
	}
	c.end()
}

// primaryAndPluginAway: while the plugin is down, the primary dies and returns as an ordinary
// replica (H85).
func primaryAndPluginAway(t *lab.T) {
	c := threeReplicas(t)
	primary, _ := c.primary()
	c.load.Outage("the plugin away while the primary dies", func() {
		c.plugin.Kill()
		primary.Kill()
		t.Pause(5 * time.Second)
		c.plugin.Start()
	})
	primary.Start()
	c.whole()
	c.end()
}
