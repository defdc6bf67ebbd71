package sim

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The three remedies for a full disk: move its data, mark it out, or leave it to the on-full policy.

// withData starts a cluster whose volume has flushed data in every extent group.
func withData(t *testing.T, seed uint64, c setup) (*sim, *device) {
	t.Helper()
	s := start(t, seed, c)
	n1 := s.device("n1")
	for off := int64(0); off < s.size; off += groupSize {
		s.do(n1, write(off, 4*blockSize))
	}
	s.do(n1, flush())
	s.run(2 * reportEvery)
	return s, n1
}

// eachFullReplica runs a scenario with the local and a remote replica, under both on-full policies.
func eachFullReplica(t *testing.T, c setup, scenario func(s *sim, n1 *device, full *disk)) {
	t.Helper()
	c.timeout = never
	for replica := range min(c.replicas, 2) {
		for _, c.errorOnFull = range []bool{false, true} {
			t.Run(fmt.Sprintf("replica %d of %d, on-full error %t", replica, c.replicas, c.errorOnFull), func(t *testing.T) {
				s, n1 := withData(t, 1, c)
				scenario(s, n1, s.holders(0)[replica])
			})
		}
	}
}

func (s *sim) markedOut(times int) {
	s.t.Helper()
	if got := s.transitions["member: in to out"]; got != times {
		s.failf("replicas were marked out %d times instead of %d", got, times)
	}
}

// TestH67FullDiskIsRelieved: if another disk has room, the write succeeds and every replica stays
// in sync, even while rebalancing is paused.
func TestH67FullDiskIsRelieved(t *testing.T) {
	for replicas := 1; replicas <= 3; replicas++ {
		eachFullReplica(t, setup{replicas: replicas, nodes: replicas + 1}, func(s *sim, n1 *device, full *disk) {
			s.setPaused(true)
			full.leave(overfull)
			w := n1.submit(write(groupSize+X, blockSize))
			s.within(10*time.Second, "the answer", func() bool { return w.done })
			s.done(w)
			s.markedOut(0)
			s.setPaused(false)
			s.converge()
			s.shows(n1, w)
			s.settled()
		})
	}
}

// TestH67FullReplicaIsMarkedOut: without another disk, two replicas with room carry on. The third
// stays out until its disk has room or another appears.
func TestH67FullReplicaIsMarkedOut(t *testing.T) {
	for name, remedy := range map[string]func(*disk){
		"space is freed":  (*disk).roomAgain,
		"a disk is added": func(d *disk) { d.host.server.addDisk(d.model) },
	} {
		t.Run(name, func(t *testing.T) {
			eachFullReplica(t, setup{replicas: 3}, func(s *sim, n1 *device, full *disk) {
				full.leave(overfull)
				for i := range int64(30) {
					s.do(n1, write(X+i*blockSize, blockSize))
					s.run(2 * time.Second)
				}
				if s.isIn(full) {
					s.failf("the full replica is in sync")
				}
				remedy(full)
				s.converge()
				s.markedOut(1)
				s.unbroken(n1, 1)
				s.settled()
			})
		})
	}
}

// TestH67FullReplicaIsNeeded: no replica is marked out unless two others are in sync and below
// their high-water mark.
func TestH67FullReplicaIsNeeded(t *testing.T) {
	for _, c := range []struct {
		name     string
		replicas int
		weaken   func(s *sim, n1 *device)
	}{
		{"two replicas", 2, func(*sim, *device) {}},
		{"another is nearly full", 3, func(s *sim, _ *device) { s.holders(0)[2].crowd() }},
		{"another is out", 3, func(s *sim, n1 *device) {
			s.holders(0)[2].host.server.kill()
			s.do(n1, write(0, blockSize))
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			eachFullReplica(t, setup{replicas: c.replicas}, func(s *sim, n1 *device, full *disk) {
				c.weaken(s, n1)
				s.run(2 * reportEvery)
				full.leave(overfull)
				w := n1.submit(write(X, blockSize))
				s.run(time.Minute)
				if !s.isIn(full) || w.done != s.errorOnFull || w.done && !errors.Is(w.err, block.ErrNoSpace) {
					s.failf("the full replica is in sync: %t; the write is answered: %t, with %v", s.isIn(full), w.done, w.err)
				}
				full.roomAgain()
				for _, n := range s.net.servers {
					n.start()
				}
				s.do(n1, write(X, blockSize))
				s.same()
			})
		})
	}
}

// TestH67MarkOutOfUnknownOutcome: the write is acknowledged only once the full replica is out.
func TestH67MarkOutOfUnknownOutcome(t *testing.T) {
	for f := range fates {
		t.Run(f.String(), func(t *testing.T) {
			s, n1 := withData(t, 1, setup{replicas: 3, timeout: never})
			full := s.holders(0)[1]
			s.control.next("mark-out", f, f)
			full.leave(overfull)
			s.do(n1, write(X, blockSize))
			if s.isIn(full) {
				s.failf("an in-sync replica lacks an acknowledged write")
			}
			full.roomAgain()
			s.same()
		})
	}
}

// TestLivenessWhileDisksFill: one disk after another fills and stays full, under load from a client
// that never retries. No write fails or waits for ever, because each node has another disk.
func TestLivenessWhileDisksFill(t *testing.T) {
	eachSeed(t, 9, func(t *testing.T, seed uint64) {
		s, n1 := withData(t, seed, setup{
			replicas: 1 + int(seed%3), disks: 4, size: 3 * groupSize, timeout: never,
			scatter: seed%2 == 0, errorOnFull: seed%5 == 0, writeThrough: seed%7 == 0,
		})
		snapshot := s.clone("snapshot", true)
		s.until("the snapshot is taken", func() bool { return !snapshot.pending() })
		s.setPaused(s.chance(30))
		for range 3 {
			oneOf(s.rand, s.holders(block.GroupIndex(s.rand.IntN(3)))...).leave(overfull)
			s.control.next("plan", fate(s.rand.IntN(int(fates))))
			var all []*call
			for range 10 {
				all = append(all, n1.submit(write(s.rand.Int64N(s.size/blockSize)*blockSize, blockSize)))
				s.run(s.between(0, 100*time.Millisecond))
			}
			s.done(all...)
		}
		s.setPaused(false)
		s.converge()
		s.unbroken(n1, 1)
		s.settled()
		snapshot.judgeClone()
	})
}

// TestLivenessAfterAddingDisks: every disk is full and writes wait, also for an allocation. They
// resume when the nodes get new disks.
func TestLivenessAfterAddingDisks(t *testing.T) {
	eachSeed(t, 3, func(t *testing.T, seed uint64) {
		s := start(t, seed, setup{replicas: 1 + int(seed%3), timeout: never})
		n1 := s.device("n1")
		s.do(n1, write(0, blockSize), flush())
		for _, d := range s.holders(0) {
			d.leave(overfull)
		}
		s.run(2 * reportEvery)
		parked := []*call{n1.submit(write(X, blockSize)), n1.submit(write(groupSize, blockSize))}
		s.waits(time.Minute, parked...)
		for _, n := range s.net.servers {
			n.addDisk(model{capacity: diskCapacity})
			s.run(s.between(0, 10*time.Second))
		}
		s.within(30*time.Second, "all answers", func() bool {
			return !slices.ContainsFunc(parked, func(k *call) bool { return !k.done })
		})
		s.converge()
		s.unbroken(n1, 1)
		s.settled()
	})
}

// TestOnFullChangesWhileAWriteWaits: the waiting write fails as the new policy says.
func TestOnFullChangesWhileAWriteWaits(t *testing.T) {
	s, n1 := withData(t, 1, setup{replicas: 2, timeout: never})
	s.holders(0)[1].leave(overfull)
	w := n1.submit(write(X, blockSize))
	s.waits(10*time.Second, w)
	s.set(&metapb.Policy{OnFull: metapb.Policy_ERROR})
	s.within(5*time.Second, "ENOSPC", func() bool { return errors.Is(w.err, block.ErrNoSpace) })
	s.same()
}
