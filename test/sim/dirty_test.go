package sim

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Dirty bits of volumes that are never idle.

// trickle rewrites one block every second.
func (s *sim) trickle(d *device, length time.Duration) {
	s.t.Helper()
	for end := s.now + length; s.now < end; s.run(time.Second) {
		s.do(d, write(groupSize/2, blockSize))
	}
}

// fillAll writes the whole volume in order.
func (s *sim) fillAll(d *device) {
	s.t.Helper()
	for off := int64(0); off < s.size; off += geometry.ExtentSize {
		s.do(d, write(off, geometry.ExtentSize))
	}
}

func (s *sim) compared(what string, regions int) {
	s.t.Helper()
	if s.dirty != regions {
		s.failf("%s compared %d regions, want %d", what, s.dirty, regions)
	}
	s.dirty = -1
}

func TestRecoveryFollowsRecentWrites(t *testing.T) {
	for _, groups := range []int64{1, 10} {
		t.Run(fmt.Sprint(groups, " groups"), func(t *testing.T) {
			s := start(t, 1, setup{replicas: 3, size: groups * groupSize})
			n1 := s.device("n1")
			s.fillAll(n1)
			s.trickle(n1, 91*time.Second)

			out := s.on(2)
			out.host.server.cutPower()
			s.trickle(n1, 5*time.Second)
			if n := s.rejoins(out); n != 1 {
				s.failf("the resync compared %d blocks, want 1", n)
			}

			s.trickle(n1, 40*time.Second) // nor is the resync recent
			s.killed()
			s.trickle(n1, 5*time.Second)
			s.compared("the takeover", 1)
			s.same()
		})
	}
}

func TestSnapshotInheritsNoDirtyBits(t *testing.T) {
	for _, degraded := range []bool{false, true} {
		t.Run(fmt.Sprint("degraded ", degraded), func(t *testing.T) {
			s, n1 := onThree(t, 1)
			third := s.on(2).host.server
			if degraded {
				third.kill()
			}
			s.fillAll(n1)
			snapshot := s.clone("snapshot", true)
			s.until("the snapshot is complete", func() bool { return !snapshot.pending() })
			s.dirty = -1
			snapshot.do(snapshot.device("n2"), read(X, blockSize))
			s.compared("its first open", 0)
			if degraded {
				third.start()
			}
			snapshot.same()
		})
	}
}

func TestExpiryWaitsForEveryReplica(t *testing.T) {
	s, n1 := onThree(t, 1)
	s.on(2).host.server.kill()
	s.do(n1, write(X+5*blockSize, blockSize))
	s.trickle(n1, time.Minute)
	s.on(2).host.server.start()
	s.same()
}

// Without a quorum, only the dirty bits show what a reverted disk lacks.
func TestExpiryWaitsForAWitness(t *testing.T) {
	s, n1 := onThree(t, 1)
	s.run(cleared)
	s.control.down = true
	b := s.host.backUp(frozenImage, s.host.disks...)
	w := write(X, blockSize)
	s.do(n1, w)
	s.trickle(n1, time.Minute)
	s.server.kill()
	b.restore()
	s.control.down = false
	s.restart()
	s.shows(n1, w)
	s.same()
}

// A pending move carries a stamp from before the writes since its copy.
func TestExpiryWaitsForAPendingMove(t *testing.T) {
	s := start(t, 1, setup{replicas: 2, nodes: 3})
	n1, proposed := s.device("n1"), false
	s.allocate(n1, 0, s.on(0), s.on(1))
	s.control.proposed = func(kind string) { proposed = proposed || kind == "move" }
	s.control.next("move", slices.Repeat([]fate{lost}, 100)...)
	s.setPaused(false)
	s.mark(metapb.MarkDisks_DRAINED, s.on(1))
	s.until("the move is proposed", func() bool { return proposed })
	s.trickle(n1, time.Minute)
	if n := s.transitions["dirty bits: expired"]; n > 0 {
		s.failf("dirty bits expired %d times", n)
	}
}

// TestRandomNeverIdle leaves time for rounds of expiry between its faults. It seldom writes a block
// twice, so a difference between replicas lasts until the final comparison.
func TestRandomNeverIdle(t *testing.T) {
	eachSeed(t, 6, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, 2+int(seed%2))
		c.rots = false
		s := start(t, seed, c)
		o := newOwner(s)
		o.think = time.Duration(o.depth) * s.between(20*time.Millisecond, time.Second)
		for off := int64(0); off < s.size; off += blockSize {
			o.hot = append(o.hot, off)
		}
		f, end := &faults{owner: o}, s.now+3*time.Minute
		o.work(end + time.Minute) // beyond the last fault, since only a client reopens the volume
		for ; s.now < end; s.until("all replicas are in sync", s.whole) {
			s.run(s.between(0, 20*time.Second))
			f.past = rollbacks{}
			f.backUp()
			s.run(s.between(0, 20*time.Second))
			if s.chance(50) {
				f.rollBack()
			} else if victim := f.weak(); f.dispensable(victim) {
				oneOf(s.rand, victim.kill, victim.cutPower)()
				f.startAgain(victim)
			}
		}
		if s.transitions["dirty bits: expired"] == 0 {
			s.failf("no dirty bits expired")
		}
		s.settle(o)
		s.converge()
		s.settle(o)
		s.atRest(o, false)
	})
}
