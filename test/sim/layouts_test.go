package sim

import (
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// These scenarios hold back layout records, so that the invariants in layouts.go see the moments
// that random runs pass quickly.

// proves fails unless the records of some disks give an extent group this standing.
func (s *sim) proves(group block.GroupIndex, want block.Standing, disks ...*disk) {
	s.t.Helper()
	var found []block.Evidence
	for _, d := range disks {
		found = append(found, d.durableRecord(s.id).Evidence)
	}
	p := block.Prove(found)
	if !slices.ContainsFunc(p.ExtentGroups, func(r block.GroupProof) bool { return r.Index == group && r.Standing == want }) {
		s.failf("extent group %d is not %s: %+v", group, want, p.ExtentGroups)
	}
}

func TestMarkOutIsRecordedFirst(t *testing.T) {
	for name, k := range map[string]func() *call{"write": func() *call { return write(X, blockSize) }, "flush": flush} {
		t.Run(name, func(t *testing.T) {
			s, n1 := onThree(t, 1)
			a, b, c := s.on(0), s.on(1), s.on(2)
			s.do(n1, write(0, blockSize))
			a.hold(records)
			b.hold(records)
			s.net.isolate(c.host.server)
			n1.timeout = time.Minute
			w := n1.submit(k())
			s.leaves(c)
			s.waits(time.Second, w)
			a.release(records)
			b.release(records)
			s.done(w)
			s.proves(0, block.Proven, a, b)
			s.proves(0, block.Unproven, b, c)
		})
	}
}

func TestJoinIsAnnounced(t *testing.T) {
	s, n1 := onThree(t, 1)
	a, b, c := s.on(0), s.on(1), s.on(2)
	s.net.isolate(c.host.server)
	s.do(n1, write(X, blockSize), flush())
	a.hold(records)
	b.hold(records)
	c.hold(records)
	s.net.join(c.host.server)
	resyncing := func(m core.ReplicaStatus) bool { return m.State == core.StateResyncing }
	if s.run(4 * time.Second); slices.ContainsFunc(s.status().Replicas, resyncing) {
		s.failf("a replica was resynced while its own record had it in sync")
	}
	c.release(records)
	if s.run(4 * time.Second); s.isIn(c) {
		s.failf("a replica joined before any other had recorded that it may")
	}
	s.control.next("mark-in", lost)
	b.release(records)
	s.until("the join is sent", func() bool { return len(s.control.fates["mark-in"]) == 0 })
	s.proves(0, block.Unproven, a, b)
	s.proves(0, block.Proven, a, b, c)
	a.release(records)
	s.same()
}

// The source of a move need not learn of its end, so it must know of its beginning.
func TestMoveIsAnnounced(t *testing.T) {
	s := start(t, 1, setup{nodes: 3})
	n1 := s.device("n1")
	from, to := s.on(1), s.on(2)
	s.allocate(n1, 0, from)
	s.cordon(s.server, true)
	s.setPaused(false)
	from.hold(records)
	s.mark(metapb.MarkDisks_DRAINED, from)
	if s.run(8 * time.Second); s.holders(0)[0] != from {
		s.failf("a group moved before its source had recorded that it may")
	}
	from.release(records)
	s.until("the group has moved", func() bool { return s.holders(0)[0] == to })
	from.hold(records)
	s.do(n1, write(0, blockSize), flush())
	s.proves(0, block.Unproven, from)
	s.proves(0, block.Proven, to)
	if s.run(time.Second); from.allocated(s.id) == 0 {
		s.failf("a disk deleted a group that its record still places there")
	}
}

// A replica of other groups learns of an allocation, but delays a write for 2 s at most.
func TestAllocationIsRecordedEverywhere(t *testing.T) {
	s := start(t, 1, setup{nodes: 3, size: 3 * groupSize})
	n1 := s.device("n1")
	n1.timeout = time.Minute
	a, b, c := s.on(0), s.on(1), s.on(2)
	s.allocate(n1, 0, a)
	s.allocate(n1, 1, b)
	s.proves(1, block.Missing, a)

	a.hold(records)
	s.control.layout = func(block.GroupIndex) []string { return idsOf([]*disk{c}) }
	w := n1.submit(write(2*groupSize, blockSize))
	s.waits(time.Second, w)
	old := n1.submit(write(groupSize, blockSize))
	s.within(500*time.Millisecond, "a write to an old group", func() bool { return old.done })
	s.within(2*time.Second, "the write to the new group", func() bool { return w.done })
	s.done(w, old)
	f := n1.submit(flush())
	s.waits(time.Second, f)
	a.release(records)
	s.done(f)
	s.proves(2, block.Missing, a)
}

func TestFailedRecordMarksOut(t *testing.T) {
	s, n1 := onThree(t, 1)
	s.on(2).arm("datasync head.lay #1 eio")
	w := n1.submit(write(groupSize, blockSize))
	s.leaves(s.on(2))
	s.done(w)
	s.same()
	s.proves(1, block.Proven, s.on(0), s.on(1), s.on(2))
}

// The only replica serves without a record, and stores one when there is room.
func TestNoRoomForARecord(t *testing.T) {
	s := start(t, 1, setup{})
	n1 := s.device("n1")
	s.do(n1, write(0, blockSize), flush())
	s.on(0).arm("write head.lay #1 enospc")
	s.do(n1, write(groupSize, blockSize))
	s.do(n1, flush())
	s.proves(0, block.Unproven, s.on(0))
	s.run(6 * time.Second)
	s.proves(1, block.Proven, s.on(0))
}

func TestSlowRecords(t *testing.T) {
	t.Run("one replica is marked out after 2 s", func(t *testing.T) {
		s, n1 := onThree(t, 1)
		s.on(2).hold(records)
		w := n1.submit(write(groupSize, blockSize))
		s.within(2900*time.Millisecond, "the write", func() bool { return w.done })
		s.done(w)
	})
	t.Run("all replicas are waited for", func(t *testing.T) {
		s, n1 := onThree(t, 1)
		n1.timeout = time.Minute
		for i := range 3 {
			s.on(i).hold(records)
		}
		w := n1.submit(write(groupSize, blockSize))
		if s.waits(20*time.Second, w); s.complete() != 3 || s.status().Hung {
			s.failf("a replica was blamed, although all are slow")
		}
		for i := range 3 {
			s.on(i).release(records)
		}
		s.done(w)
	})
}
