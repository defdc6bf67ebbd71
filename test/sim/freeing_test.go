package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Trims and reverts on full disks.

// snapshotOfNewData overwrites the first extent group, and takes a snapshot.
func (s *sim) snapshotOfNewData(d *device, name string) *sim {
	s.t.Helper()
	for off := int64(0); off < groupSize; off += groupSize / 4 {
		s.do(d, write(off, groupSize/4))
	}
	s.do(d, flush())
	snapshot := s.clone(name, true)
	s.until("the snapshot is made", func() bool { return !snapshot.pending() })
	return snapshot
}

// revert detaches the volume, and requests a revert without waiting.
func (s *sim) revert(d *device, snapshot *sim) {
	s.t.Helper()
	for _, a := range s.view().Map(s.id).Attachments {
		s.detach(a.Id)
		s.until("it is detached", func() bool { return !s.attached(a.Id) })
	}
	d.end()
	m := s.net.moments[snapshot.expectClone().id]
	m.of, s.net.moments[s.id] = s, m
	delete(s.net.ledgers, s.id)
	s.must("revert", &metapb.Command{Kind: &metapb.Command_RevertVolume{RevertVolume: &metapb.RevertVolume{
		VolumeId: s.id.String(), SnapshotId: snapshot.id.String(), Version: s.volume().Version,
	}}})
	s.epochKnown = s.epoch()
	snapshot.device("reader") // gives the snapshot a primary
}

func (s *sim) reverted() bool { return !s.volume().GetRevert().GetPending() }

func TestH68TrimsAndTheirRevertOnThreeFullDisks(t *testing.T) {
	s, n1 := withData(t, 1, setup{replicas: 3, mixed: true, errorOnFull: true})
	snapshot := s.snapshotOfNewData(n1, "snap")
	for _, d := range s.holders(0) {
		d.leave(-d.reserve() * 3 / 4)
	}
	for n := range int64(300) {
		s.do(n1, trim(3*n*blockSize, 2*blockSize))
	}
	s.do(n1, zero(0, groupSize), flush())
	s.verify(n1)
	s.markedOut(0)
	s.revert(n1, snapshot)
	s.within(5*time.Second, "the revert", s.reverted)
	s.judgeClone()
}

// TestH67RevertMarksOneFullReplicaOut: the volume waits only if fewer than two replicas have room.
func TestH67RevertMarksOneFullReplicaOut(t *testing.T) {
	for _, c := range []struct {
		replicas, full int
		fate           fate
	}{{3, 1, unavailable}, {3, 1, lost}, {3, 1, unanswered}, {3, 1, late}, {3, 2, late}, {2, 1, late}} {
		t.Run(fmt.Sprintf("%d of %d, %s", c.full, c.replicas, c.fate), func(t *testing.T) {
			s, n1 := withData(t, 1, setup{replicas: c.replicas, mixed: true})
			old := s.snapshotOfNewData(n1, "old")
			newer := s.snapshotOfNewData(n1, "newer")
			var full []*disk
			for _, d := range s.holders(0) {
				if d.noReflink && len(full) < c.full {
					d.leave(overfull)
					full = append(full, d)
				}
			}
			s.control.next("finish-clone", c.fate)
			s.revert(n1, old)
			if s.run(time.Minute); s.reverted() {
				s.failf("the leader had no time to reclaim space")
			}
			s.run(time.Minute)
			if want := c.replicas-c.full >= 2; s.reverted() != want || s.isIn(full[0]) == want {
				s.failf("reverted: %t; the full replica is in sync: %t", s.reverted(), s.isIn(full[0]))
			}
			for _, d := range full {
				d.roomAgain()
			}
			s.until("the revert has finished", s.reverted)
			s.judgeClone()
			newer.judgeClone()
		})
	}
}
