package sim

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// The hazards of snapshots and clones. Their content is checked against the source's history at the
// time of cloning.

// written creates a volume with data in two extent groups, each replicated on three nodes.
func written(t *testing.T, seed uint64) (s *sim, n1 *device) {
	t.Helper()
	s = start(t, seed, setup{nodes: 3, replicas: 3})
	n1 = s.device("n1")
	for off := int64(0); off < s.size; off += groupSize / 4 {
		s.do(n1, write(off, 4*blockSize))
	}
	return s, n1
}

func (s *sim) drop() {
	s.t.Helper()
	s.must("delete", &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: s.id.String()}}})
}

// taken waits until cloning has started; the clone's replicas are still incomplete.
func (s *sim) taken() {
	s.t.Helper()
	s.until("the copies are cut", func() bool { return s.volume().GetSource().GetTakenAt() > 0 })
}

// TestH56SnapshotIsOnePoint: a server dies before, during or after cloning. The result is one
// snapshot of one point in time.
func TestH56SnapshotIsOnePoint(t *testing.T) {
	for _, c := range []struct {
		name string
		what func(s *sim)
	}{
		{"nobody dies", func(*sim) {}},
		{"the primary is killed", (*sim).killed},
		{"the primary loses power", (*sim).powerCut},
		{"a member is killed", func(s *sim) {
			o := s.net.servers[1]
			o.kill()
			o.start()
		}},
		{"everything loses power", (*sim).blackout},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(12) {
				s, n1 := written(t, 1+seed)
				snap := s.clone("snap", true)
				var all []*call
				for range 20 + s.rand.IntN(80) { // before it, in it, or after it
					all = append(all, n1.submit(write(s.rand.Int64N(8)*blockSize, blockSize)))
					s.run(s.between(0, 4*time.Millisecond))
				}
				c.what(s)
				n1.connect()
				s.back(n1)
				if n1.broken != nil { // for what was written and not flushed
					n1 = s.afresh(n1)
				} else {
					s.done(all...)
				}
				s.do(n1, write(X, blockSize), write(0, groupSize/2), flush())
				snap.judgeClone()
				s.verify(n1)
			}
		})
	}
}

// TestH57CutOutcomeUnknown: the primary does not learn whether the snapshot was committed, and
// clients continue.
func TestH57CutOutcomeUnknown(t *testing.T) {
	for _, f := range []fate{unavailable, lost, unanswered, late} {
		t.Run(f.String(), func(t *testing.T) {
			s, n1 := written(t, 1)
			s.control.next("take-clone", f)
			s.control.next("finish-clone", f)
			snap := s.clone("snap", true)
			for range 20 {
				s.do(n1, write(X, blockSize))
				s.run(20 * time.Millisecond)
			}
			snap.judgeClone()
		})
	}
}

// TestH60SnapshotMeetsRepair: a replica that is unreachable or resyncing during a snapshot is not
// cloned, and receives the snapshot by resync.
func TestH60SnapshotMeetsRepair(t *testing.T) {
	for seed := range uint64(5) {
		s, n1 := written(t, 1+seed)
		away := s.on(1 + int(seed%2))
		away.host.server.kill()
		s.leaves(away)
		s.do(n1, write(0, groupSize/2), write(groupSize, groupSize/2))
		first := s.clone("away", true)
		first.taken()
		s.do(n1, write(0, groupSize/4))
		away.host.server.start()
		s.catchesUp(away)
		second := s.clone("half-way", true)
		s.do(n1, write(blockSize, blockSize))
		for _, snap := range []*sim{first, second} {
			snap.judgeClone()
			snap.same()
		}
		s.joins(away)
	}
}

// TestH60AwayFromTheCut: a snapshot's missing replica is rebuilt when its disk returns, even if the
// snapshot is unused.
func TestH60AwayFromTheCut(t *testing.T) {
	s, n1 := written(t, 1)
	away := s.on(1)
	away.host.server.kill()
	s.leaves(away)
	snap := s.clone("snap", true)
	snap.until("it is made", func() bool { return !snap.pending() })
	s.do(n1, write(0, groupSize/4))
	s.run(10 * time.Second)
	away.host.server.start()
	snap.joins(away)
	snap.same()
}

// TestH61DeleteInAnyOrder: deleting a clone, ready or pending, harms neither its source nor other
// clones.
func TestH61DeleteInAnyOrder(t *testing.T) {
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}, {1, 2, 0}, {1, 0, 2}} {
		s, n1 := written(t, 1)
		var snaps []*sim
		for _, name := range []string{"old", "middle", "new"} {
			snaps = append(snaps, s.clone(name, true))
			s.do(n1, write(0, groupSize/4), trim(groupSize, groupSize/4))
		}
		for i, n := range order {
			snaps[n].drop()
			for _, left := range order[i+1:] {
				snaps[left].judgeClone()
			}
			s.do(n1, write(X, blockSize))
		}
		s.verify(n1)
	}
}

// TestH62CloneAndItsSource: a clone and its source each survive the other's deletion.
func TestH62CloneAndItsSource(t *testing.T) {
	s, n1 := written(t, 1)
	snap := s.clone("snap", true)
	s.until("it is made", func() bool { return !snap.pending() })
	clone := snap.clone("clone", false)
	if err := s.control.apply("delete", &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: snap.id.String()}}}).Err; clone.pending() && err == nil {
		s.failf("the snapshot was deleted while a volume was made of it")
	}
	clone.judgeClone()
	snap.drop()
	c1 := clone.device("c1")
	clone.do(c1, write(0, groupSize/4), trim(groupSize, groupSize/2), write(groupSize+X, blockSize))
	s.do(n1, write(blockSize, groupSize/4), write(groupSize, blockSize))
	again := clone.clone("again", false)
	again.judgeClone()
	clone.verify(c1)
	s.verify(n1)
}

// TestCloneWhileItsSourceLeaves: a disk without reflink must copy an extent group for an unfinished
// clone before it frees that group.
func TestCloneWhileItsSourceLeaves(t *testing.T) {
	met := false
	for seed := range uint64(6) {
		s := start(t, seed, setup{nodes: 2, size: groupSize, mixed: true})
		s.do(s.device("n1"), write(0, 4*blockSize), flush())
		s.run(time.Second) // taken cannot see a clone at time zero
		from, clone := s.holders(0)[0], s.clone("clone", false)
		clone.taken()
		s.drain(from)
		s.until("the source has left", func() bool { return !s.hasGroups(from.id.String()) })
		s.mark(metapb.MarkDisks_KEPT, from) // or the clone starts again on the other disk
		met = met || from.noReflink && clone.pending()
		s.until("the clone is made", func() bool { return !clone.pending() })
		clone.verify(clone.device("n2"))
	}
	if !met {
		t.Error("no source left a disk without reflink before its clone was finished")
	}
}
