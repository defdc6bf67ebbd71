package sim

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"
)

// TestLivenessWithASickDisk: a disk half works for good, under a random workload and new leaders.
// With a spare, every volume becomes redundant without an operator.
func TestLivenessWithASickDisk(t *testing.T) {
	eachSeed(t, 8, func(t *testing.T, seed uint64) {
		r := rand.New(rand.NewPCG(seed, 0x7369636b))
		s := start(t, seed, setup{
			nodes: 4, replicas: 3, disks: 1 + r.IntN(2), size: 3 * groupSize, patient: true, direct: r.IntN(4) < 3, writeThrough: r.IntN(4) == 0,
		})
		s.keepRebuilding(20 * time.Second)
		o := newOwner(s)
		sick := s.makeSick(o.dev, seed%3)
		o.work(s.now + s.between(5*time.Second, 30*time.Second))
		for range s.rand.IntN(3) {
			s.after(s.between(0, 40*time.Second), s.control.elect)
		}
		s.run(30 * time.Second)
		for off := int64(0); off < s.size; off += groupSize {
			s.done(o.dev.submit(write(off, blockSize)), o.dev.submit(flush()))
		}
		s.converge()
		if s.hasGroups(sick.id.String()) {
			s.failf("disk %d still has a replica", sick.n)
		}
		s.verify(o.dev)
		s.unbroken(o.dev, 1)

		sick.sick = sickness{}
		s.settle(o)
		s.converge()
		s.atRest(o, false)
	})
}

// The volume's own replica keeps working, so nothing marks it out.
func TestLivenessOfClonesBesideARefusingDisk(t *testing.T) {
	eachSeed(t, 8, func(t *testing.T, seed uint64) {
		s := start(t, seed, setup{nodes: 4, replicas: 2 + int(seed%2), size: 2 * groupSize, patient: true, direct: seed%8 < 6})
		s.keepRebuilding(20 * time.Second)
		o := newOwner(s)
		s.allocate(o.dev, 0, []*disk{s.on(0), s.on(1), s.on(2)}[:s.replicas]...)
		sick := s.on(s.rand.IntN(s.replicas))
		sick.sick.refuses = true
		o.work(s.now + s.between(5*time.Second, 30*time.Second))
		made := s.clone("made", seed%4 < 2)
		s.within(20*time.Second, "the snapshot or clone is ready", func() bool { return !made.pending() })
		s.run(30 * time.Second)
		s.settle(o)
		s.converge()
		if made.hasGroups(sick.id.String()) {
			s.failf("disk %d still has a replica of the new volume", sick.n)
		}
		sick.sick = sickness{}
		made.judgeClone()
		made.provenAtRest()
		s.verify(o.dev)
	})
}

// The sources have met the disk's fault unequally often, and must still finish one attempt together.
func TestGroupSnapshotBesideARefusingDisk(t *testing.T) {
	s, _ := onThree(t, 1)
	other := s.another("log")
	other.allocate(other.device("n2"), 0, s.on(0), s.on(1), s.on(2))
	s.on(2).sick.refuses = true
	single := s.clone("single", true)
	s.until("a snapshot of one source is ready", func() bool { return !single.pending() })
	members := snapshotGroup("group", s, other)
	s.within(time.Minute, "the group is ready", func() bool { return !members[0].pending() })
	for _, m := range members {
		if m.isIn(s.on(2)) {
			t.Errorf("%s is in sync on the disk that refuses it", m.volume().Name)
		}
	}
}

// makeSick puts the first extent group on three nodes, of which one has a sick disk.
func (s *sim) makeSick(dev *device, kind uint64) *disk {
	d := s.on(s.rand.IntN(3))
	d.sick.refuses = kind == 0
	s.allocate(dev, 0, s.on(0), s.on(1), s.on(2))
	switch kind {
	case 1: // every resync starts, and fails
		d.sick = sickness{file: "head.img", to: s.size / 3}
	case 2: // after the first failure, the image cannot be opened
		d.sick = sickness{file: "head.idx", to: 1 << 40}
		d.failSync()
	}
	return d
}

// A resync beside a busy client takes several times --rebuild-after. It is replaced only if it gains nothing.
func TestOnlyAResyncWithoutProgressIsRebuilt(t *testing.T) {
	for rate, stays := range map[int64]bool{slowLink: true, trickling / 8: false} {
		t.Run(fmt.Sprint(rate), func(t *testing.T) {
			s := start(t, 1, setup{nodes: 4, replicas: 3, patient: true})
			n1, out := s.device("n1"), s.on(2)
			s.allocate(n1, 0, s.on(0), s.on(1), out)
			s.away(n1, out, 1)
			s.fillGroup(n1, 0)
			s.net.trickle(out.host.server, rate)
			out.host.server.start()
			s.keepRebuilding(15 * time.Second)
			stop := s.keepBusy(n1, groupSize)
			s.within(5*time.Minute, "the volume is redundant", func() bool { return s.divergence() == nil })
			if stop(); s.hasGroups(out.id.String()) != stays {
				s.failf("the replica has stayed: %t", !stays)
			}
			s.verify(n1)
		})
	}
}
