package sim

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// The hazards of changing a volume's policy while it is in use.

func (s *sim) set(changes *metapb.Policy) {
	s.t.Helper()
	if err := s.trySet(changes); err != nil {
		s.failf("set policy {%v}: %v", changes, err)
	}
}

// dropTo lowers the replica count and, in place of the planner, chooses the replica to drop.
func (s *sim) dropTo(replicas uint32, d *disk) {
	s.t.Helper()
	s.control.manualUntil = never
	s.set(&metapb.Policy{Replicas: replicas})
	s.order(&metapb.Move{FromDisk: d.id.String(), ExtentGroups: []uint32{0, 1}, Reason: metapb.Move_POLICY})
}

// unflushed makes enough writes that a power cut loses some.
func (s *sim) unflushed(d *device) (all []*call) {
	s.t.Helper()
	for i := range int64(20) {
		all = append(all, write(X+i*blockSize, blockSize))
	}
	s.do(d, all...)
	return all
}

// survive cuts the power of every node, and requires that the writes are still there.
func (s *sim) survive(d *device, writes []*call) {
	s.t.Helper()
	s.blackout()
	d.connect()
	if s.back(d); d.broken != nil {
		d = s.afresh(d)
	}
	for _, w := range writes {
		s.shows(d, w)
	}
}

// TestDropWaitsForAFlush: writes that two caches protected are durable before one cache is left.
func TestDropWaitsForAFlush(t *testing.T) {
	s, n1 := withData(t, 1, setup{replicas: 2})
	kept, dropped := s.on(0), s.on(1)
	writes := s.unflushed(n1)
	kept.hold(syncs)
	s.dropTo(1, dropped)
	s.run(time.Second)
	if len(s.holders(0)) < 2 {
		s.failf("a replica was dropped before the other was flushed")
	}
	kept.release(syncs)
	s.emptied(dropped)
	s.survive(n1, writes)
	s.settled()
}

// TestDropDoesNotWaitForAWriteInFlight: a write that waits for a hung replica does not delay the
// drop of that replica, and a later flush makes it durable on the one that stays.
func TestDropDoesNotWaitForAWriteInFlight(t *testing.T) {
	s, n1 := withData(t, 1, setup{replicas: 2})
	kept, hung := s.on(0), s.on(1)
	hung.hold(syncs)
	hung.hold(writes)
	s.dropTo(1, kept) // raises the barrier, which the next order finds already raised
	s.run(100 * time.Millisecond)
	w := n1.submit(write(X, blockSize))
	s.waits(300*time.Millisecond, w)

	s.dropTo(1, hung)
	s.until("the hung replica is dropped", func() bool { return len(s.holders(0)) == 1 })
	hung.release(syncs)
	hung.release(writes)
	s.done(w)
	s.do(n1, flush())
	s.emptied(hung)
	s.survive(n1, []*call{w})
	s.settled()
}

// TestDropWaitsForAResync: the replicas that stay must all be in sync.
func TestDropWaitsForAResync(t *testing.T) {
	s, n1 := withData(t, 1, setup{replicas: 3})
	dropped, absent := s.on(1), s.on(2)
	absent.host.server.kill()
	s.unflushed(n1)
	s.dropTo(2, dropped)
	s.run(time.Minute)
	if !slices.Contains(s.holders(0), dropped) {
		s.failf("an in-sync replica was dropped while another was out")
	}
	absent.host.server.start()
	s.emptied(dropped)
	s.unbroken(n1, 1)
	s.settled()
}

// TestDropOfUnknownOutcome tries every outcome of a DropReplica command, with writes in between.
// The operator may change back meanwhile, and the disk then returns without its stale data.
func TestDropOfUnknownOutcome(t *testing.T) {
	for f := range fates {
		for _, undone := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, undone %t", f, undone), func(t *testing.T) {
				s, n1 := withData(t, 1, setup{replicas: 3})
				s.control.next("drop-replica", f)
				s.set(&metapb.Policy{Replicas: 2})
				s.until("the command is under way", func() bool { return len(s.control.fates["drop-replica"]) == 0 })
				s.do(n1, trim(0, 4*blockSize), write(X, blockSize), flush())
				if undone {
					s.set(&metapb.Policy{Replicas: 3})
				}
				s.converge()
				s.unbroken(n1, 1)
				s.settled()
			})
		}
	}
}

// TestLivenessOfADropWithADeadServer: the planner drops the replica that will not return.
func TestLivenessOfADropWithADeadServer(t *testing.T) {
	eachSeed(t, 4, func(t *testing.T, seed uint64) {
		s, n1 := withData(t, seed, setup{replicas: 3, timeout: never})
		dead := s.on(1 + s.rand.IntN(2))
		dead.host.server.cutPower()
		s.run(s.between(0, 2*downAfter))
		s.set(&metapb.Policy{Replicas: 1 + uint32(seed%2)})
		s.emptied(dead)
		s.converge()
		s.do(n1, write(X, blockSize), flush())
		s.verify(n1)
	})
}

// TestWriteThroughWaitsForEveryReplica: once it is in effect, a power cut loses no earlier write.
func TestWriteThroughWaitsForEveryReplica(t *testing.T) {
	for slow := range 3 {
		s, n1 := withData(t, 1, setup{replicas: 3})
		writes := s.unflushed(n1)
		s.on(slow).hold(syncs)
		s.set(&metapb.Policy{Durability: metapb.Policy_WRITE_THROUGH})
		s.run(time.Second)
		if isWriteThrough(s.volume()) {
			s.failf("write-through is in effect before disk %d has synced", s.on(slow).n)
		}
		s.on(slow).release(syncs)
		s.until("write-through is in effect", func() bool { return isWriteThrough(s.volume()) })
		s.survive(n1, writes)
		s.unbroken(n1, 1)
	}
}

// TestWriteThroughOfUnknownOutcome: the primary syncs every write while its confirmation may have
// been committed.
func TestWriteThroughOfUnknownOutcome(t *testing.T) {
	for f := range fates {
		t.Run(f.String(), func(t *testing.T) {
			s, n1 := withData(t, 1, setup{replicas: 2})
			s.control.next("confirm-write-through", f)
			s.set(&metapb.Policy{Durability: metapb.Policy_WRITE_THROUGH})
			s.until("the command is under way", func() bool { return len(s.control.fates["confirm-write-through"]) == 0 })
			writes := s.unflushed(n1)
			s.until("write-through is in effect", func() bool { return isWriteThrough(s.volume()) })
			s.survive(n1, writes)
			s.unbroken(n1, 1)
		})
	}
}

// TestPowerCutBeforeWriteThrough: a wanted policy must not hide the loss of unflushed writes.
func TestPowerCutBeforeWriteThrough(t *testing.T) {
	s, n1 := withData(t, 1, setup{replicas: 2})
	s.unflushed(n1)
	s.set(&metapb.Policy{Durability: metapb.Policy_WRITE_THROUGH})
	s.blackout()
	n1 = s.afresh(n1)
	s.converge()
	s.verify(n1)
}

// TestLivenessOfWriteThroughUnderLoad: the switch ends although writes never pause, and a power cut
// at that very moment loses none of them.
func TestLivenessOfWriteThroughUnderLoad(t *testing.T) {
	eachSeed(t, 9, func(t *testing.T, seed uint64) {
		s := start(t, seed, setup{replicas: 1 + int(seed%3), disks: 2, scatter: true})
		o := newOwner(s)
		o.think = time.Millisecond
		o.work(never)
		s.run(s.between(0, 300*time.Millisecond))
		s.set(&metapb.Policy{Durability: metapb.Policy_WRITE_THROUGH})
		s.within(5*time.Second, "write-through", func() bool { return isWriteThrough(s.volume()) })
		o.until = s.now
		s.blackout()
		s.settle(o)
		s.verify(o.dev)
		s.unbroken(o.dev, 1)
	})
}

// TestAllocationDuringARackOutage: the replicas spread out when the rack returns.
func TestAllocationDuringARackOutage(t *testing.T) {
	s := start(t, 1, setup{replicas: 3, nodes: 4, racks: 3})
	third := s.net.servers[2]
	third.kill()
	s.run(2 * downAfter)
	n1 := s.device("n1")
	s.do(n1, write(0, blockSize), flush())
	if racks := s.net.racks(idsOf(s.holders(0))); racks != 2 {
		s.failf("the extent group was allocated in %d racks", racks)
	}
	third.start()
	s.converge()
	s.settled()
}

// TestDrainBesideAMissingDisk: a node restarts without a disk, whose rack is then unknown. A drain
// of another replica must not take that rack, or at least not stay on that node.
func TestDrainBesideAMissingDisk(t *testing.T) {
	for _, spread := range []metapb.Policy_Spread{metapb.Policy_RACK, metapb.Policy_NODE} {
		t.Run(spread.String(), func(t *testing.T) {
			s, _ := withData(t, 1, setup{replicas: 2, disks: 2})
			drained, missing := s.holders(0)[0], s.holders(0)[1]
			s.set(&metapb.Policy{Spread: spread})
			missing.missing = true
			missing.host.server.kill()
			missing.host.server.start()
			s.cordon(s.server, true)
			s.drain(drained)
			s.run(time.Minute)
			missing.missing = false
			s.cordon(s.server, false)
			s.converge()
			s.settled()
		})
	}
}

// TestDrainKeepsTheSecondOfTwoRacks: the replica waits for room in its rack.
func TestDrainKeepsTheSecondOfTwoRacks(t *testing.T) {
	s := start(t, 1, setup{replicas: 3, nodes: 5, racks: 2})
	alone, neighbour := s.on(1), s.on(3)
	s.allocate(s.device("n1"), 0, s.on(0), alone, s.on(2))
	neighbour.leave(0)
	s.run(2 * reportEvery)
	s.drain(alone)
	s.run(time.Minute)
	neighbour.roomAgain()
	s.converge()
}
