package sim

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

// chain is a client whose writes depend on each other: it sends the next one when the previous one
// is acknowledged. Step n writes sector n of one of its volumes.
type chain struct {
	*world
	volumes []*owner
	steps   []*owner      // the volume of each step that was sent
	acked   int           // steps
	lateAt  time.Duration // the last volume is not used before then, so it has no primary
	stopped bool
}

// newChain starts a cluster, and a chain on two or three of its volumes.
func newChain(t *testing.T, seed uint64, replicas int) *chain {
	s := start(t, seed, setup{nodes: 3, replicas: replicas, moves: true, sockets: 1, size: groupSize})
	c := &chain{world: s.world}
	for i := range 2 + s.rand.IntN(2) {
		of := s
		if i > 0 {
			of = s.another(fmt.Sprint("data-", i))
		}
		of.server = s.net.servers[i] // its first primary
		c.volumes = append(c.volumes, &owner{sim: of, hosts: [2]string{"n1", "n2"}})
	}
	if s.chance(25) {
		c.lateAt = s.now + s.between(0, 2*time.Second)
	}
	c.after(0, c.next)
	return c
}

func (c *chain) next() {
	if c.stopped || len(c.steps) == groupSize/grain {
		return
	}
	usable := c.volumes
	if c.now < c.lateAt {
		usable = usable[:len(usable)-1]
	}
	o := usable[len(c.steps)%len(usable)]
	if o.dev == nil {
		o.place()
		o.after(0, o.care)
	}
	c.steps = append(c.steps, o)
	c.send(o, len(c.steps)-1)
}

// send writes a step until it is acknowledged. It is durable then, so no power cut undoes it.
func (c *chain) send(o *owner, step int) {
	dev := o.dev
	k := dev.submit(write(int64(step)*grain, grain).withFUA())
	k.then = func() {
		if k.err != nil {
			c.failf("%s: %v", k, k.err)
		}
		c.acked++
		c.after(c.think(), c.next)
	}
	var watch func()
	watch = func() {
		if !k.done && o.dev != dev { // a failed device never answers
			c.send(o, step)
		} else if !k.done {
			c.after(time.Second, watch)
		}
	}
	c.after(time.Second, watch)
}

// think is short while a snapshot is pending, so that writes meet its pause.
func (c *chain) think() time.Duration {
	if slices.ContainsFunc(c.volumes, func(o *owner) bool { return len(o.volume().PendingClones) > 0 }) {
		return c.between(0, time.Millisecond)
	}
	return c.between(0, 100*time.Millisecond)
}

// chainGroup is a group snapshot of some of a chain's volumes.
type chainGroup struct {
	members map[*owner]*sim
	first   *sim
	least   int // the steps that were acknowledged before the request
}

func (c *chain) snapshot(name string, of ...*owner) chainGroup {
	var sources []*sim
	for _, o := range of {
		sources = append(sources, o.sim)
	}
	g := chainGroup{members: map[*owner]*sim{}, least: c.acked}
	for i, m := range snapshotGroup(name, sources...) {
		g.members[of[i]], g.first = m, m
	}
	return g
}

// judge fails unless a ready group holds an unbroken beginning of the chain.
func (c *chain) judge(g chainGroup) {
	c.t.Helper()
	missing, contents := -1, map[*sim][]byte{}
	for step, o := range c.steps {
		m := g.members[o]
		if m == nil {
			continue
		}
		if contents[m] == nil {
			contents[m] = make([]byte, len(c.steps)*grain)
			if _, err := m.ReadAt(contents[m], 0); err != nil {
				c.failf("%s: %v", m.volume().Name, err)
			}
		}
		sector := contents[m][step*grain:][:grain]
		switch held := slices.ContainsFunc(sector, func(b byte) bool { return b != 0 }); {
		case held && missing >= 0:
			c.failf("%s holds step %d, but its group lacks step %d", m.volume().Name, step, missing)
		case !held && step < g.least:
			c.failf("%s lacks step %d, which was acknowledged before the request", m.volume().Name, step)
		case !held && missing < 0:
			missing = step
		}
	}
}

// disturb schedules a fault of one of the volumes. Most faults meet an attempt.
func (c *chain) disturb() (heal func()) {
	o := oneOf(c.rand, c.volumes...)
	f := &faults{owner: o, bold: true}
	kinds := []func(){
		f.handOver, f.handOver, f.grantAgain, f.control.elect, f.metadataTrouble, f.stopServer, f.hang, f.cutOff, f.kill, f.drain,
		func() { f.primary().kill(); f.startAgain(f.primary()) },
		func() { f.primary().cutPower(); f.startAgain(f.primary()) },
		func() { o.clone(fmt.Sprint("single-", c.now), true) },
	}
	if o.dev != nil {
		kinds = append(kinds, f.succeed, f.succeed)
	}
	c.after(c.between(0, oneOf(c.rand, 60*time.Millisecond, 100*time.Millisecond, 3*time.Second)), oneOf(c.rand, kinds...))
	return f.heal
}

// TestGroupWriteOrder: under kills, handovers, deposed primaries and lost calls, every group snapshot
// becomes ready, and holds no write without those that it depends on. Groups overlap each other and
// single snapshots.
func TestGroupWriteOrder(t *testing.T) {
	base, runs := seedRange(40, *runsFlag)
	t.Logf("%d runs from seed %d", runs, base)
	for seed := base; seed < base+uint64(runs) && (*allFlag || !t.Failed()); seed++ {
		if !t.Run(fmt.Sprint(seed), func(t *testing.T) { groupRun(t, seed) }) {
			t.Logf("repeat with: go test -count=1 ./test/sim -run '^%s$' -seed %d", t.Name(), seed)
		}
	}
}

func groupRun(t *testing.T, seed uint64) {
	c := newChain(t, seed, 1+int(seed%3))
	c.run(c.between(0, 1500*time.Millisecond))
	var groups []chainGroup
	var heal func()
	for i := range 3 {
		of := c.volumes
		if c.chance(30) {
			of = of[len(of)-2:]
		}
		if g := c.snapshot(fmt.Sprint("group-", i), of...); g.first != nil {
			groups = append(groups, g)
		}
		heal = c.disturb()
		c.run(c.between(0, 3*time.Second))
	}
	c.run(3 * time.Second) // the last fault has begun
	heal()
	c.stopped = true
	for _, g := range groups {
		c.until("the group is ready", func() bool { return !g.first.pending() })
		c.judge(g)
	}
	if len(groups) > 0 && seed%20 == 0 { // it takes longer than the rest
		groups[0].first.judgeClone()
	}
}

// A source that is down delays its groups, but neither other snapshots nor writes.
func TestGroupWaitsWithoutPausing(t *testing.T) {
	s := start(t, 1, setup{nodes: 2})
	other := s.another("other")
	other.server = s.net.servers[1]
	d := s.device("n1")
	s.do(d, write(0, blockSize))
	other.do(other.device("n1"), write(0, blockSize))
	other.server.kill()
	members, single := snapshotGroup("both", s, other), s.clone("single", true)
	s.within(6*time.Second, "the single snapshot is ready", func() bool { return !single.pending() })
	for range 100 {
		k := d.submit(write(0, blockSize))
		s.within(300*time.Millisecond, "the write is answered", func() bool { return k.done })
		s.run(50 * time.Millisecond)
	}
	if !members[0].pending() {
		s.failf("a member is ready without the other")
	}
	other.server.start()
	for _, m := range members {
		m.judgeClone()
	}
}
