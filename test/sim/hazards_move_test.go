package sim

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The hazards of moving extent groups off drained or lost disks.

// onFour creates a volume of six extent groups, each with three replicas, on four nodes.
func onFour(t *testing.T, seed uint64) (s *sim, n1 *device) {
	t.Helper()
	s = start(t, seed, setup{nodes: 4, replicas: 3, size: 6 * groupSize})
	n1 = s.device("n1")
	for group := range 6 {
		s.allocate(n1, block.GroupIndex(group), s.on(0), s.on(1+group%3), s.on(1+(group+1)%3))
	}
	for off := int64(0); off < s.size; off += groupSize / 4 {
		s.do(n1, write(off, 4*blockSize))
	}
	s.do(n1, flush())
	return s, n1
}

func (s *sim) drain(disks ...*disk) {
	s.t.Helper()
	s.mark(metapb.MarkDisks_DRAINED, disks...)
	s.setPaused(false)
}

// emptied waits until a disk holds no extent group.
func (s *sim) emptied(d *disk) {
	s.t.Helper()
	s.until(fmt.Sprintf("disk %d is empty", d.n), func() bool { return !s.hasGroups(d.id.String()) })
}

// moving waits until an extent group is moving to a disk.
func (s *sim) moving() {
	s.t.Helper()
	before := s.status().Copied
	s.until("a run is on its way", func() bool { return s.status().Copied > before+10*blockSize })
}

// settled waits until no disk has leftover data and all replicas are identical.
func (s *sim) settled() {
	s.t.Helper()
	s.forgotten()
	s.same()
	if err := s.leftovers(); err != nil {
		s.failf("at rest: %v", err)
	}
}

// TestH50RunMovesToAPresentMember: any server may die during a move. The extent groups that the
// target already holds stay in sync throughout.
func TestH50RunMovesToAPresentMember(t *testing.T) {
	for _, c := range []struct {
		name string
		what func(s *sim, from *disk)
	}{
		{"nobody dies", func(*sim, *disk) {}},
		{"the primary is killed", func(s *sim, _ *disk) { s.killed() }},
		{"the primary loses power", func(s *sim, _ *disk) { s.powerCut() }},
		{"the old disk's server dies", func(s *sim, from *disk) {
			from.host.server.kill()
			s.run(time.Second)
			from.host.server.start()
		}},
		{"a new disk's server loses power", func(s *sim, from *disk) {
			to := s.net.servers[3]
			if to == from.host.server {
				to = s.net.servers[1]
			}
			to.cutPower()
			to.start()
		}},
		{"everything loses power", func(s *sim, _ *disk) { s.blackout() }},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(5) {
				s, n1 := onFour(t, 1+seed)
				s.run(40 * time.Second) // nothing is unflushed
				from := s.on(1 + int(seed%3))
				s.drain(from)
				s.moving()
				w := write(X, blockSize)
				s.do(n1, w)
				s.do(n1, flush())
				c.what(s, from)
				n1.connect()
				s.back(n1)
				if n1.broken != nil { // for what was written and not marked as flushed yet
					n1 = s.afresh(n1)
				}
				s.emptied(from)
				s.shows(n1, w)
				s.unbroken(n1, s.epoch())
				s.settled()
			}
		})
	}
}

// TestH49RunMovesBack: an extent group returns to a disk that has its old data where the other
// replicas now have holes.
func TestH49RunMovesBack(t *testing.T) {
	s, n1 := onFour(t, 1)
	c, d := s.on(2), s.on(3)
	for range 3 {
		s.drain(c)
		s.emptied(c)
		s.do(n1, trim(0, groupSize), zero(groupSize, groupSize/2), write(2*groupSize, blockSize))
		s.mark(metapb.MarkDisks_KEPT, c)
		s.drain(d)
		s.emptied(d)
		s.do(n1, write(X, blockSize), trim(2*groupSize, groupSize))
		s.mark(metapb.MarkDisks_KEPT, d)
	}
	s.unbroken(n1, 1)
	s.settled()
}

// TestH52LostDiskReturns: its extent groups have moved elsewhere. Its stale data is neither served
// nor mistaken for a sign of rolled-back metadata (H70).
func TestH52LostDiskReturns(t *testing.T) {
	for seed, end := range []string{"kill", "kill", "power", "power"} {
		t.Run(fmt.Sprintf("%s, seed %d", end, seed), func(t *testing.T) {
			s, n1 := onFour(t, uint64(seed))
			lost := s.on(3)
			if end == "kill" {
				lost.host.server.kill()
			} else {
				lost.host.server.cutPower()
			}
			w := write(X, blockSize)
			s.do(n1, w)
			s.do(n1, flush())
			s.run(2 * downAfter)
			s.mark(metapb.MarkDisks_LOST, lost)
			s.emptied(lost)
			s.do(n1, write(3*groupSize, blockSize))
			lost.host.server.start()
			s.settled()
			s.shows(n1, w)
			s.unbroken(n1, 1)
		})
	}
}

// TestH44MoveOfUnknownOutcome tries every outcome of a MoveExtentGroup command, and failures of the target
// disk meanwhile.
func TestH44MoveOfUnknownOutcome(t *testing.T) {
	for f := range fates {
		for seed, dies := range []bool{false, false, true, true} {
			t.Run(fmt.Sprintf("%s, the new disk's server dies %t, seed %d", f, dies, seed), func(t *testing.T) {
				s, n1 := onFour(t, uint64(seed))
				s.run(40 * time.Second)
				from := s.on(3)
				s.control.next("move", f, f)
				s.drain(from)
				s.until("the command is under way", func() bool { return len(s.control.fates["move"]) == 1 })
				w := write(X, blockSize)
				k := n1.submit(w)
				if dies {
					s.on(1).host.server.kill()
					s.run(3 * time.Second)
					s.on(1).host.server.start()
				}
				s.done(k)
				s.emptied(from)
				s.shows(n1, w)
				s.unbroken(n1, 1)
				s.settled()
			})
		}
	}
}

// TestH55DrainUnderWrites: writes, trims and growth go on in all places while two disks are emptied
// one after the other.
func TestH55DrainUnderWrites(t *testing.T) {
	for seed := range uint64(10) {
		s, n1 := onFour(t, 1+seed)
		var all []*call
		for i, from := range []*disk{s.on(int(seed) % 4), s.on(int(seed+1) % 4)} {
			s.drain(from)
			for s.hasGroups(from.id.String()) {
				off, length := s.rand.Int64N(s.size/blockSize-16)*blockSize, (1+s.rand.Int64N(16))*blockSize
				all = append(all, n1.submit([]*call{write(off, length), write(off, length), trim(off, length), zero(off, length), flush()}[s.rand.IntN(5)]))
				s.run(s.between(0, 20*time.Millisecond))
			}
			if i == 0 {
				testkit.Check(t, s.resize(s.size+2*groupSize))
				s.mark(metapb.MarkDisks_KEPT, from)
			}
		}
		s.done(all...)
		s.do(n1, write(s.size-blockSize, blockSize))
		s.unbroken(n1, 1)
		s.settled()
	}
}

// TestMoveToANodeThatIsRemoved: the target of a move is removed while it is still empty. The volume
// stays available, even without the drained disk.
func TestMoveToANodeThatIsRemoved(t *testing.T) {
	s := start(t, 1, setup{nodes: 3, replicas: 2, size: 2 * groupSize})
	n1 := s.device("n1")
	s.do(n1, write(0, blockSize), flush())
	var from, to *disk
	for n := range 3 {
		d := s.on(n)
		switch {
		case !s.hasGroups(d.id.String()):
			to = d
		case d.host.server != s.primary():
			from = d
		}
	}
	s.drain(from)
	s.control.next("move", lost)
	s.until("the command is under way", func() bool { return len(s.control.fates["move"]) == 0 })
	s.must("remove", &metapb.Command{Kind: &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: to.host.server.node}}})
	s.run(20 * time.Second)
	from.host.server.kill()
	w := n1.submit(write(0, blockSize))
	s.run(2 * time.Minute)
	if !w.done {
		t.Fatal("two minutes after a member died nobody has let it go: the volume stands still")
	}
}

// TestH70BackupMadeDuringADrain: the metadata service of the only server is restored from a backup
// that was made while a disk was drained. The rollback is detected, and with the newer backup
// everything is there.
func TestH70BackupMadeDuringADrain(t *testing.T) {
	s := start(t, 1, setup{disks: 2, replicas: 1, size: 12 * groupSize, writeThrough: true})
	n1 := s.device("n1")
	for r := range int64(6) {
		s.do(n1, write(r*groupSize, 4*blockSize))
	}
	a := s.disk(0)
	groupsOn := func() (n int) {
		for r := range s.view().ExtentGroups(s.id) {
			if slices.Contains(r.Disks, a.id.String()) {
				n++
			}
		}
		return n
	}
	if groupsOn() < 2 {
		a = s.disk(1)
	}
	s.drain(a)
	s.until("one has moved", func() bool {
		return slices.ContainsFunc(s.view().ReplicaRecords(s.id), func(m *metapb.Replica) bool { return m.MovedGeneration > 0 })
	})
	backup := s.view()
	s.mark(metapb.MarkDisks_KEPT, a)
	s.forgotten()
	var all []*call
	for r := int64(6); r < 12; r++ {
		w := write(r*groupSize, 4*blockSize)
		all = append(all, w)
		s.do(n1, w)
	}
	s.do(n1, flush())
	s.run(40 * time.Second)

	s.server.kill()
	newest := s.view()
	s.net.ledger(s.id).excused = true // the primary records the outdated map
	s.control.state.Restore(backup)
	s.restart()
	s.run(20 * time.Second) // it is refused, or not
	s.server.kill()
	s.control.state.Restore(newest)
	s.restart()
	n1.connect()
	s.back(n1)
	for _, w := range all {
		s.shows(n1, w)
	}
}

// TestMoveToAnUnreachableDisk: one candidate disk for an extent group is reachable from the
// metadata service but not from the primary. Another candidate is available.
func TestMoveToAnUnreachableDisk(t *testing.T) {
	for cut := range 2 {
		t.Run(fmt.Sprint(cut), func(t *testing.T) {
			s := start(t, 1, setup{nodes: 5, replicas: 3, size: groupSize})
			n1 := s.device("n1")
			s.do(n1, write(0, 4*blockSize), flush())
			var from *disk
			var free []*disk
			for i := range 5 {
				switch d := s.on(i); {
				case !s.hasGroups(d.id.String()):
					free = append(free, d)
				case d.host.server != s.primary():
					from = d
				}
			}
			s.net.isolate(free[cut].host.server)
			s.drain(from)
			s.emptied(from)
		})
	}
}

// A replica misses a trim, and the only replica that recorded it moves to another disk. The new
// disk reads as zeros already, but it must take over the dirty bit.
func TestMoveKeepsTheDirtyBitsOfATrim(t *testing.T) {
	s := start(t, 1, setup{nodes: 3, replicas: 2, size: groupSize})
	n1 := s.device("n1")
	s.do(n1, write(0, 16*blockSize))
	s.same()
	moved, late := s.holders(0)[0], s.holders(0)[1]
	late.host.server.kill()
	s.do(n1, trim(0, 16*blockSize))
	s.drain(moved)
	s.emptied(moved)
	late.host.server.start()
	s.settled()
}

// TestFamilyStaysThin: a volume and its snapshots share their blocks on the target of a drain,
// although that server loses power at a random moment.
func TestFamilyStaysThin(t *testing.T) {
	eachSeed(t, 4, func(t *testing.T, seed uint64) {
		s := start(t, seed, setup{nodes: 3, replicas: 2, size: groupSize})
		n1 := s.device("n1")
		from, to := s.on(1), s.on(2)
		s.allocate(n1, 0, s.on(0), from)
		s.do(n1, write(0, groupSize/2), flush())
		var snapshots []*sim
		for i := range int64(3) {
			o := s.clone(fmt.Sprint("snapshot-", i), true)
			s.until("the snapshot is taken", func() bool { return !o.pending() })
			s.do(n1, write(i*X, blockSize), flush())
			snapshots = append(snapshots, o)
		}
		before := from.capacity - from.space().Available
		s.drain(from)
		s.run(s.between(0, 3*time.Second))
		to.host.server.cutPower()
		to.host.server.start()
		s.converge()
		if after := to.capacity - to.space().Available; after > before*11/10 {
			s.failf("the family took %d bytes and now takes %d", before, after)
		}
		s.settled()
		for _, o := range snapshots {
			o.judgeClone()
		}
	})
}

// TestCancelledMoveFreesItsTarget: the partial copy is deleted under the same grant, even if the
// target was down when the move was cancelled.
func TestCancelledMoveFreesItsTarget(t *testing.T) {
	for _, down := range []bool{false, true} {
		t.Run(fmt.Sprintf("down %t", down), func(t *testing.T) {
			s := start(t, 1, setup{nodes: 2, size: groupSize})
			n1 := s.device("n1")
			s.do(n1, write(0, groupSize/2), flush())
			from, to := s.on(0), s.on(1)
			s.control.manualUntil = never
			s.order(&metapb.Move{FromDisk: from.id.String(), ToDisk: to.id.String(), ExtentGroups: []uint32{0}, Reason: metapb.Move_BALANCE})
			s.until("the copy has begun", func() bool { return to.allocated(s.id) > 0 })
			if down {
				to.host.server.kill()
			}
			s.order(nil)
			s.run(20 * time.Second)
			to.host.server.start()
			s.until("the target is empty", func() bool { return to.allocated(s.id) == 0 })
			s.settled()
		})
	}
}
