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

// A deleted volume gives up replicas without its primary; see raft/metadata/UNDELETE.md.

func undo(c *metapb.UndoCommand) *metapb.Command {
	return &metapb.Command{Kind: &metapb.Command_Undo{Undo: c}}
}

// deletedWithSnapshot returns a deleted volume, and a released snapshot that differs from it.
func deletedWithSnapshot(t *testing.T, seed uint64, c setup) (s, snapshot *sim) {
	s, n1 := withData(t, seed, c)
	snapshot = s.clone("base", true)
	s.until("the snapshot is ready", func() bool { return !snapshot.pending() })
	s.must("release", undo(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Release{Release: &metapb.ReleaseSnapshotRequest{SnapshotId: snapshot.id.String()}}}))
	s.do(n1, write(0, 2*blockSize), write(groupSize+blockSize, 64*blockSize))
	s.do(n1, flush())
	s.release(n1)
	s.control.manualUntil = never
	s.must("delete", &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: s.id.String(), PurgeAt: 1}}})
	return s, snapshot
}

// reclaim takes a disk from the deleted volume, unless that needs it.
func (s *sim) reclaim(d *disk) {
	s.t.Helper()
	c := &metapb.Reclaim{VolumeId: s.id.String(), DeletedAt: s.volume().Deletion.DeletedAt, DiskId: d.id.String()}
	err := s.control.apply(fmt.Sprint("reclaim disk ", d.n), undo(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Reclaim{Reclaim: c}})).Err
	if err != nil && !errors.Is(err, block.ErrStale) {
		s.failf("reclaim: %v", err)
	}
}

// undelete brings the volume back, and reads and writes it.
func (s *sim) undelete() *device {
	s.t.Helper()
	s.must("undelete", undo(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Undelete{Undelete: &metapb.UndeleteVolumeRequest{VolumeId: s.id.String()}}}))
	d := s.device("n2")
	s.verify(d)
	s.do(d, write(blockSize, 2*blockSize), trim(groupSize, 8*blockSize))
	s.do(d, flush())
	return d
}

// regains lets the planner restore the replicas of a volume and its snapshot, and checks them.
func (s *sim) regains(d *device, snapshot *sim) {
	s.t.Helper()
	s.control.manualUntil = 0
	s.converge()
	s.verify(d)
	s.settled()
	s.provenAtRest()
	snapshot.judgeClone()
}

func TestReclaimedDiskIsFreed(t *testing.T) {
	for name, before := range map[string]func(s *sim, d *disk){
		"open":   func(*sim, *disk) {},
		"closed": func(s *sim, _ *disk) { s.closes() },
		"full":   func(_ *sim, d *disk) { d.leave(-d.reserve()) },
		"scrub":  func(s *sim, _ *disk) { s.startScrub(); s.run(10 * time.Millisecond) },
		"move": func(s *sim, d *disk) {
			spare := slices.DeleteFunc(s.net.allDisks(), s.isIn)[0]
			s.order(&metapb.Move{FromDisk: d.id.String(), ToDisk: spare.id.String(), ExtentGroups: []uint32{1, 0}, Reason: metapb.Move_POLICY})
			s.moving()
		},
	} {
		for replica := range 2 { // the primary's own, and another
			t.Run(fmt.Sprint(name, replica), func(t *testing.T) {
				s, snapshot := deletedWithSnapshot(t, 1, setup{replicas: 3, nodes: 4})
				d := s.holders(0)[replica]
				before(s, d)
				s.reclaim(d)
				s.within(3*time.Second, "the disk has freed the volume", func() bool { return d.allocated(s.id) == 0 })
				s.forgotten()
				s.provenAtRest()
				d.roomAgain()
				s.regains(s.undelete(), snapshot)
			})
		}
	}
}

// The last replica proves its content without the dead disks, and serves alone.
func TestReclaimOfDeadDisks(t *testing.T) {
	s, snapshot := deletedWithSnapshot(t, 1, setup{replicas: 3})
	s.closes()
	dead := []*disk{s.on(0), s.on(1)}
	for _, d := range dead {
		d.host.server.kill()
	}
	s.mark(metapb.MarkDisks_LOST, dead...)
	for _, d := range dead {
		s.reclaim(d)
	}
	s.run(time.Second)
	s.proves(0, block.Proven, s.on(2))
	s.closes()
	n2 := s.undelete()
	for _, d := range dead {
		d.host.server.start()
	}
	s.regains(n2, snapshot)
}

// TestRandomReclaims reclaims replicas while servers restart, and moves, resyncs and scrubs run.
func TestRandomReclaims(t *testing.T) {
	eachSeed(t, 5, func(t *testing.T, seed uint64) {
		s, snapshot := deletedWithSnapshot(t, seed, setup{replicas: 3, nodes: 3 + int(seed%2), disks: 2, scatter: true, mixed: true, size: 3 * groupSize})
		s.control.manualUntil, s.control.trouble = 0, 10 // this planner keeps adding the replicas again
		for range 30 {
			d := oneOf(s.rand, s.holders(block.GroupIndex(s.rand.IntN(3)))...)
			switch n := oneOf(s.rand, s.net.servers...); {
			case s.chance(50):
				s.reclaim(d)
			case !n.up:
				n.start()
			default:
				oneOf(s.rand, n.kill, n.cutPower, s.startScrub, s.startScrub)()
			}
			s.run(s.between(0, oneOf(s.rand, 30*time.Millisecond, 3*time.Second)))
		}
		s.control.manualUntil, s.control.trouble = never, 0
		for _, n := range s.net.servers {
			if !n.up {
				n.start()
			}
		}
		s.startScrub() // its takeover may raise the cache epoch
		s.run(time.Minute)
		s.regains(s.undelete(), snapshot)
	})
}
