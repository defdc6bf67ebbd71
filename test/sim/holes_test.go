package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Scrubs, moves, full resyncs and drops skip holes, but no block that matters.

const (
	sparseGroups = 5
	sparseAt     = 2<<20 + victimAt // the only block of a sparse extent group, besides its first
)

// sparse returns a volume with two blocks in each extent group.
func sparse(t *testing.T, c setup) (*sim, *device) {
	t.Helper()
	c.size = sparseGroups * groupSize
	s := start(t, 1, c)
	dev := s.device("n1")
	var disks []*disk
	for n := range s.replicas {
		disks = append(disks, s.on(n))
	}
	for group := range int64(sparseGroups) {
		s.allocate(dev, block.GroupIndex(group), disks...)
		s.do(dev, write(group*groupSize+sparseAt, blockSize), flush())
	}
	s.run(70 * time.Second)
	return s, dev
}

func TestWorkFollowsTheData(t *testing.T) {
	for name, work := range map[string]func(*sim){
		"scrub": func(s *sim) { s.scrubFinds(0, 0, 0) },
		"drain": func(s *sim) { s.evacuate(s.on(2)) },
		"rebuild": func(s *sim) {
			s.on(2).host.server.kill()
			s.leaves(s.on(2))
			s.evacuate(s.on(2))
			s.on(2).host.server.start()
		},
		"drop": func(s *sim) {
			s.orderDrop(2, s.on(2), 0, 1, 2, 3, 4)
			s.emptied(s.on(2))
		},
		"full resync": func(s *sim) {
			s.on(2).host.server.kill()
			s.leaves(s.on(2))
			if err := s.damage(s.on(2), "head.idx", overwritten(2*blockSize, make([]byte, 16*blockSize))); err != nil {
				s.failf("destroy the extent records: %v", err)
			}
			s.on(2).host.server.start()
			s.joins(s.on(2))
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, _ := sparse(t, setup{replicas: 3, nodes: 4})
			before := s.transitions["step"]
			if work(s); s.transitions["step"]-before != 2*sparseGroups {
				s.failf("%d steps for %d blocks", s.transitions["step"]-before, 2*sparseGroups)
			}
			s.settled()
		})
	}
}

// A client writes to the holes of all extent groups while they move in one batch.
func TestBatchGetsWritesToItsHoles(t *testing.T) {
	for _, fault := range []func(*sim){func(*sim) {}, func(s *sim) { s.on(3).host.server.cutPower(); s.on(3).host.server.start() }} {
		s, dev := sparse(t, setup{replicas: 3, nodes: 4})
		from := s.on(2)
		s.drain(from)
		s.until("a batch arrives", func() bool { return s.transitions["migration: batch"] > 0 })
		fault(s)
		for n := int64(0); n < 100 && s.hasGroups(from.id.String()); n++ {
			s.do(dev, write((sparseGroups-1-n%sparseGroups)*groupSize+(n/sparseGroups+1)*groupSize/32, blockSize))
		}
		s.emptied(from)
		s.unbroken(dev, 1)
		s.settled()
	}
}

// A scrub visits a block that is a hole on some or all replicas, or that should be one.
func TestScrubSkipsNoDamage(t *testing.T) {
	const at = groupSize + sparseAt
	for name, c := range map[string]struct {
		harm           func(*sim)
		repaired, lost int64
	}{
		"punched on one": {func(s *sim) { s.punch(at, s.on(1)) }, 1, 0},
		"punched on all": {func(s *sim) { s.punch(at, s.on(0)); s.punch(at, s.on(1)) }, 0, 1},
		"data in a hole": {func(s *sim) { s.flip(dataFile, at+1<<20, s.on(1)) }, 1, 0},
	} {
		t.Run(name, func(t *testing.T) {
			s, _ := sparse(t, setup{replicas: 2})
			s.net.overwhelmed = true
			c.harm(s)
			s.scrubFinds(c.repaired, c.lost, 0)
			s.scrubFinds(0, c.lost, 0) // a condemned block is found again
		})
	}
}

// A move does not turn a block that is missing from its source into zeros.
func TestMoveSkipsNoLostBlock(t *testing.T) {
	for _, condemned := range []bool{false, true} {
		t.Run(fmt.Sprint("condemned=", condemned), func(t *testing.T) {
			s, dev := sparse(t, setup{nodes: 2})
			s.net.overwhelmed = true
			if s.punch(sparseAt, s.on(0)); condemned {
				s.scrubFinds(0, 1, 0)
			}
			s.evacuate(s.on(0))
			s.fails(dev, read(sparseAt, blockSize))
		})
	}
}

// A write into a hole reaches the target of a move, although the survey has not seen it.
func TestWriteDuringASurvey(t *testing.T) {
	s, dev := sparse(t, setup{replicas: 2, nodes: 3})
	s.on(0).hold(looks)
	s.drain(s.on(1))
	s.until("the survey has begun", func() bool { return len(s.on(0).held[looks]) > 0 })
	s.on(0).hold(writes)
	s.on(1).hold(writes)
	var all []*call
	for group := range int64(sparseGroups) {
		all = append(all, dev.submit(write(group*groupSize+1<<20, blockSize)))
	}
	s.run(50 * time.Millisecond)
	s.on(0).release(looks)
	s.run(50 * time.Millisecond)
	s.on(0).release(writes)
	s.on(1).release(writes)
	s.done(all...)
	s.emptied(s.on(1))
	s.settled()
}
