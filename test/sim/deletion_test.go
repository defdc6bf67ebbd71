package sim

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/vfs"
)

// What stays is verified and repaired before a drop or a move deletes a replica.

// orderDrop is dropTo for the given extent groups.
func (s *sim) orderDrop(replicas uint32, d *disk, groups ...uint32) {
	s.t.Helper()
	s.setPaused(false)
	s.control.manualUntil = never
	s.set(&metapb.Policy{Replicas: replicas})
	s.order(&metapb.Move{FromDisk: d.id.String(), ExtentGroups: groups, Reason: metapb.Move_POLICY})
}

// keeps lets time pass, and requires that a disk still holds an extent group, and the status says why.
func (s *sim) keeps(d *disk, wait time.Duration, why string) {
	s.t.Helper()
	if s.run(wait); !slices.Contains(s.holders(0), d) {
		s.failf("the replica on disk %d was dropped", d.n)
	}
	if problem := s.status().Problem; !strings.Contains(problem, why) {
		s.failf("the problem is %q, want %q", problem, why)
	}
}

func (s *sim) punch(off int64, d *disk) {
	s.t.Helper()
	if err := s.damage(d, dataFile, func(f vfs.File) error { return f.PunchHole(off, blockSize) }); err != nil {
		s.failf("punch disk %d: %v", d.n, err)
	}
}

// Each replica has another bad block, so none is whole when the count goes from three to one.
func TestLowerReplicaCountRepairsFirst(t *testing.T) {
	for _, unchecked := range []bool{false, true} {
		for _, snapshot := range []bool{false, true} {
			t.Run(fmt.Sprintf("unchecked %t, snapshot %t", unchecked, snapshot), func(t *testing.T) {
				s, _ := filled(t, 1, setup{replicas: 3, unchecked: unchecked})
				s.net.overwhelmed = true
				v := s
				if snapshot {
					v = s.clone("snap", true)
					v.until("the snapshot is complete", func() bool { return !v.pending() })
					s.run(time.Minute)
				}
				s.flip(dataFile, victimAt, s.on(0)) // a snapshot reads these blocks in its source
				s.flip(dataFile, victimAt+blockSize, s.on(1))
				s.punch(victimAt+2*blockSize, s.on(2))
				s.setPaused(false)
				v.set(&metapb.Policy{Replicas: 1})
				v.until("one replica is left", func() bool { return len(v.holders(0)) == 1 })
				v.settled()
			})
		}
	}
}

// The only good block is on the leaving replica, and a fault interrupts the verification.
func TestDropRepairsDespiteFaults(t *testing.T) {
	eachSeed(t, 12, func(t *testing.T, seed uint64) {
		s, dev := filled(t, seed, setup{replicas: 2, moves: true})
		s.net.overwhelmed = true
		kept, leaving := s.on(int(seed%2)), s.on(int(1-seed%2))
		s.flip(dataFile, victimAt, kept)
		s.orderDrop(1, leaving, 0)
		s.run(s.between(0, 30*time.Millisecond))
		switch o := oneOf(s.rand, kept, leaving).host.server; seed % 3 {
		case 0:
			s.afterBlackout(dev)
		case 1:
			o.cutPower()
			o.start()
		default:
			o.kill()
			s.run(10 * time.Second)
			o.start()
		}
		s.emptied(leaving)
		s.settled()
	})
}

// A primary on another server repeats the verification that its predecessor had begun.
func TestNewPrimaryVerifiesTheDrop(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 3})
	s.net.overwhelmed = true
	leaving := s.on(2)
	s.flip(dataFile, victimAt, s.on(0), s.on(1))
	leaving.hold(reads)
	s.orderDrop(2, leaving, 0)
	s.until("the repair reads the good block", func() bool { return len(leaving.held[reads]) > 0 })
	s.server.kill()
	leaving.release(reads)
	s.back(s.goesTo(s.net.servers[1], dev))
	s.restart()
	s.emptied(leaving)
	s.settled()
}

// A dead replica is dropped at once if the rest can repair each other.
func TestDeadReplicaDoesNotDelayItsDrop(t *testing.T) {
	s, _ := filled(t, 1, setup{replicas: 3})
	s.net.overwhelmed = true
	s.flip(dataFile, victimAt, s.on(0))
	s.flip(dataFile, victimAt+blockSize, s.on(1))
	s.on(2).host.server.kill()
	s.orderDrop(2, s.on(2), 0)
	s.within(10*time.Second, "the drop", func() bool { return len(s.holders(0)) == 2 })
	s.on(2).host.server.start()
	s.settled()
}

// An absent replica that has the last copy of a block is kept until it returns, or until a client
// overwrites that block.
func TestDropWaitsForTheLastCopy(t *testing.T) {
	for _, returns := range []bool{true, false} {
		t.Run(fmt.Sprint("returns=", returns), func(t *testing.T) {
			s, dev := filled(t, 1, setup{replicas: 2})
			s.net.overwhelmed = true
			leaving := s.on(1)
			s.flip(dataFile, victimAt, s.on(0))
			leaving.host.server.kill()
			s.orderDrop(1, leaving, 0)
			s.keeps(leaving, 20*time.Minute, "is marked out")
			if !returns {
				s.do(dev, write(victimAt, blockSize))
				s.within(5*time.Minute, "the drop", func() bool { return len(s.holders(0)) == 1 })
				s.verify(dev)
				return
			}
			leaving.host.server.start()
			s.emptied(leaving)
			s.verify(dev)
			s.settled()
		})
	}
}

// A block that no replica has does not keep a replica.
func TestLostBlockDoesNotDelayADrop(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 2})
	s.net.overwhelmed = true
	s.flip(dataFile, victimAt, s.on(0), s.on(1))
	s.orderDrop(1, s.on(1), 0)
	s.within(10*time.Second, "the drop", func() bool { return len(s.holders(0)) == 1 })
	s.awaitsReport("BlocksLost")
	s.lacksOnlyTheVictim(dev)
}

// Without checksums, two replicas that differ are both kept. Other extent groups are not held up.
func TestConflictKeepsTheReplica(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 2, unchecked: true})
	s.net.overwhelmed = true
	s.allocate(dev, 1, s.on(0), s.on(1))
	s.flip(dataFile, victimAt, s.on(0))
	s.orderDrop(1, s.on(1), 0, 1)
	s.keeps(s.on(1), 10*time.Minute, fmt.Sprint("differ without a majority at offset ", victimAt))
	if len(s.holders(1)) != 1 {
		s.failf("the intact extent group was not dropped")
	}
	s.do(dev, write(victimAt, blockSize))
	s.emptied(s.on(1))
	s.settled()
}

// A repair that does not fit keeps the leaving replica, unless that is the full one.
func TestDropWithAFullDisk(t *testing.T) {
	for full := range 2 {
		t.Run(fmt.Sprint("full=", full), func(t *testing.T) {
			s, _ := filled(t, 1, setup{replicas: 2})
			s.net.overwhelmed = true
			s.punch(victimAt, s.on(0))
			s.punch(victimAt+blockSize, s.on(1))
			s.on(full).leave(overfull)
			s.orderDrop(1, s.on(1), 0)
			if full == 0 {
				s.keeps(s.on(1), time.Minute, "no room to repair")
				s.on(0).leave(diskCapacity / 2)
			}
			s.emptied(s.on(1))
			s.settled()
		})
	}
}

// A drain repairs the replicas that stay, and does not copy a block that the others outvote.
func TestDrainRepairsWhatStays(t *testing.T) {
	for _, unchecked := range []bool{false, true} {
		t.Run(fmt.Sprint("unchecked=", unchecked), func(t *testing.T) {
			s, _ := filled(t, 1, setup{replicas: 3, nodes: 4, unchecked: unchecked})
			s.net.overwhelmed = true
			s.flip(dataFile, victimAt+blockSize, s.on(1))
			if unchecked {
				s.flip(dataFile, victimAt, s.on(0))
			}
			s.evacuate(s.on(2))
			if err := s.alike(); err != nil {
				s.failf("when the move was committed: %v", err)
			}
			s.settled()
		})
	}
}

// A drain keeps both versions of a block that has no majority.
func TestDrainKeepsTheLeavingVersion(t *testing.T) {
	s, _ := filled(t, 1, setup{replicas: 2, nodes: 3, unchecked: true})
	s.net.overwhelmed = true
	right := s.blockOf(s.on(1), dataFile, victimAt)
	s.flip(dataFile, victimAt, s.on(0))
	s.evacuate(s.on(1))
	if s.awaitsReport("ReplicasDisagree"); !bytes.Equal(s.blockOf(s.on(2), dataFile, victimAt), right) {
		s.failf("the version of the drained disk is gone")
	}
}
