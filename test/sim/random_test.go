package sim

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

var (
	seedFlag = flag.Int64("seed", -1, "repeat this random run; 0: -runs new ones; -1: the same few every time")
	runsFlag = flag.Int("runs", 300, "with -seed 0 or -base: how many random runs")
	baseFlag = flag.Uint64("base", 0, "with -runs: the first seed; 0: a new one")
	allFlag  = flag.Bool("all", false, "go on with the other seeds after a failure")

	movesFlag    = flag.Bool("moves", false, "let the primary move in random runs")
	replicasFlag = flag.Int("copies", 0, "how many copies volumes have in random runs; 0: as the seed says")
)

// TestRandom injects random faults into a random workload and checks every reply. Each seed is one
// run.
func TestRandom(t *testing.T) {
	if *seedFlag > 0 {
		s := randomRun(t, uint64(*seedFlag), *replicasFlag)
		if testing.Verbose() {
			s.dump()
		}
		return
	}
	base, runs := seedRange(fixedRuns, *runsFlag)
	t.Logf("%d runs from seed %d", runs, base)
	for seed := base; seed < base+uint64(runs) && (*allFlag || !t.Failed()); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			defer func() {
				if t.Failed() {
					t.Logf("repeat with: go test -count=1 ./test/sim -run '^TestRandom$' -seed %d", seed)
				}
			}()
			randomRun(t, seed, *replicasFlag)
		})
	}
}

// seedRange is the seeds that the flags select: the first few by default, or many others.
func seedRange(few, many int) (base uint64, runs int) {
	switch {
	case *seedFlag > 0:
		return uint64(*seedFlag), 1
	case *baseFlag > 0:
		return *baseFlag, many
	case *seedFlag == 0:
		return rand.Uint64N(1<<32) + 1, many
	}
	return 1, few
}

// eachSeed runs a seeded scenario: with the first few seeds by default, and as -seed, -base and
// -runs say otherwise. -runs counts random runs; a scenario gets a tenth as many.
func eachSeed(t *testing.T, few int, scenario func(t *testing.T, seed uint64)) {
	t.Helper()
	base, runs := seedRange(few, max(1, *runsFlag/10))
	for seed := base; seed < base+uint64(runs) && (*allFlag || !t.Failed()); seed++ {
		if !t.Run(fmt.Sprint(seed), func(t *testing.T) { scenario(t, seed) }) {
			t.Logf("repeat with: go test -count=1 ./test/sim -run '^%s$' -seed %d", t.Name(), seed)
		}
	}
}

// TestSameSeedSameRun: the seed fully determines a run.
func TestSameSeedSameRun(t *testing.T) {
	for seed := uint64(1); seed <= 5; seed++ {
		digests := make([]uint64, 2)
		for i := range digests {
			t.Run(fmt.Sprintf("%d.%d", seed, i), func(t *testing.T) { digests[i] = randomRun(t, seed, *replicasFlag).digest })
		}
		if digests[0] != digests[1] {
			t.Fatalf("seed %d gave two different runs", seed)
		}
	}
}

// randomRun executes the run of a seed. If replicas is 0, the seed chooses the replica count.
func randomRun(t *testing.T, seed uint64, replicas int) *sim {
	t.Helper()
	return randomRunWith(t, seed, replicas, func(*owner, time.Duration) {})
}

// randomRunWith lets extra schedule further events, up to the time at which the faults end.
func randomRunWith(t *testing.T, seed uint64, replicas int, extra func(o *owner, end time.Duration)) *sim {
	t.Helper()
	return randomRunOn(t, seed, randomSetup(seed, replicas), extra)
}

// randomSetup draws the cluster and the volume of a seed.
func randomSetup(seed uint64, replicas int) setup {
	r := rand.New(rand.NewPCG(seed, 0x73657475))
	if drawn := []int{1, 1, 2, 3, 3}[r.IntN(5)]; replicas == 0 {
		replicas = drawn
	}
	nodes := replicas + r.IntN(4)
	c := setup{
		nodes: nodes, racks: oneOf(r, 0, 2, 3, 3), disks: 1 + r.IntN(3), unequal: r.IntN(4) > 0, scatter: r.IntN(3) == 0,
		replicas: replicas, moves: *movesFlag, mixed: r.IntN(6) == 0, sockets: 1 + r.IntN(4), size: (1 + r.Int64N(5)) * groupSize,
		writeThrough: r.IntN(5) == 0, errorOnFull: r.IntN(5) == 0, direct: r.IntN(4) < 3,
		timeout: 1500*time.Millisecond + time.Duration(r.Int64N(int64(2*time.Second))),
		relayed: r.IntN(4) == 0 || *relayedFlag, unchecked: r.IntN(5) == 0, tinyCache: r.IntN(3) == 0, restless: r.IntN(2) == 0,
		patient: r.IntN(3) > 0,
	}
	c.rots = replicas > 1 && !c.unchecked && r.IntN(3) == 0
	return c
}

// randomRunOn is randomRunWith for a given setup.
func randomRunOn(t *testing.T, seed uint64, c setup, extra func(o *owner, end time.Duration)) *sim {
	t.Helper()
	s := start(t, seed, c)
	defer func() {
		if p := recover(); p != nil {
			s.dump()
			t.Logf("repeat with: go test -count=1 ./test/sim -run '^%s$' -seed %d", t.Name(), seed)
			panic(p)
		}
	}()
	o := newOwner(s)
	f := newFaults(o)
	o.faults = f
	end := s.now + s.between(5*time.Second, 40*time.Second)
	o.work(end)
	f.work(end)
	extra(o, end)
	s.run(end - s.now)
	f.heal()
	s.settle(o)
	s.settle(o) // a growth may have added extent groups
	for _, n := range s.net.servers {
		n.collect() // or space that is freed later could allow a further move
	}
	s.converge()
	s.settle(o) // a late grant may have replaced the primary
	for _, c := range o.made {
		if c.volume() != nil {
			c.judgeClone()
		}
	}
	s.atRest(o, f.blackouts || f.parted)
	return s
}

// settle waits until the volume has no waiting requests, problems or pending changes.
func (s *sim) settle(o *owner) {
	s.t.Helper()
	for flushed := false; !flushed; { // a device may be refused as yet for what has happened before
		s.until("all requests are answered", func() bool {
			return !o.moving && o.dev.broken == nil && len(o.dev.pending) == 0 && o.dev.pick(nil) != nil
		})
		dev := o.dev
		answered := func(k *call) bool {
			dev.submit(k)
			s.until(k.String()+" is answered", func() bool { return k.done || dev != o.dev })
			return k.done && k.err == nil
		}
		flushed = true
		// Every extent group can be allocated and written.
		for off := int64(0); off < s.volume().Size; off += groupSize {
			flushed = flushed && answered(write(off, blockSize))
		}
		flushed = flushed && answered(flush())
	}
	s.until("the wanted size is served", func() bool {
		return s.volume().Size == s.volume().WantedSize && s.status().Size == s.volume().Size
	})
	s.until("all is well", func() bool { return s.problem() == "" })
}

// problem is what the server says is wrong with the volume.
func (s *sim) problem() string {
	st := s.status()
	if st.Generation == 0 {
		return "not open"
	}
	if s.volume().Filling() {
		return "not filled"
	}
	if s.volume().Policy.Replicas > 1 && !s.whole() {
		return "not all members are in"
	}
	if n := st.InFlight + st.Queued + st.Blocked + st.Allocations + st.Space + st.Syncing; n > 0 {
		return fmt.Sprintf("%d requests are left over", n)
	}
	return st.Problem
}

// atRest verifies the idle volume, and again after a power cut.
func (s *sim) atRest(o *owner, losses bool) {
	s.t.Helper()
	began := s.now
	s.scrubAway()
	s.verify(o.dev)
	if err := s.log.Verify(s, s.volume().Size); err != nil {
		s.failf("the files themselves: %v", err)
	}
	s.forgotten()
	epoch := s.epoch()
	excuses := 0
	for _, n := range s.net.servers {
		excuses += n.host.excuses
	}
	if s.writeThrough || s.replicas > 1 && !losses {
		excuses = 0
	}
	if epoch > block.CacheEpoch(1+excuses) {
		s.failf("cache epoch %d for %d reasons at most", epoch, excuses)
	}
	for quiet := uint64(0); quiet != s.view().Grant(s.id).GetGeneration(); {
		quiet = s.view().Grant(s.id).GetGeneration()
		s.run(40 * time.Second) // the dirty bits are cleared, unless a late failover intervenes
	}
	if err := errors.Join(s.alike(), s.leftovers()); err != nil {
		s.failf("at rest: %v", err)
	}
	s.provenAtRest()
	if s.control.lastOrder > began {
		s.failf("the planner ordered a move at %v, after its plan was empty", s.control.lastOrder)
	}
	s.blackout()
	o.dev.connect()
	s.back(o.dev)
	if o.dev.broken != nil || s.epoch() != epoch {
		s.failf("the cache epoch rose to %d although all was flushed and quiet", s.epoch())
	}
	s.verify(o.dev)
	if s.hasChecksums() {
		s.until("all is well", func() bool { return s.problem() == "" })
		s.scrubFinds(0, 0, 0)
	}
}
