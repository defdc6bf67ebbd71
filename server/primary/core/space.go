package core

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// shortage is a period in which requests were refused for lack of space. A refused request waits,
// unless the on-full policy is to fail it and the planner has no remedy.
type shortage struct {
	on          bool
	announced   bool
	disk        block.DiskID  // the last disk that refused; zero if placement did
	first, last time.Duration // times of the first and last refusal
}

// SpaceChanged reports that a disk may have free space again.
func (c *Core) SpaceChanged() {
	c.allocation.deferred = false
	c.wake(opSpace)
}

// note notes that a request waits for space.
func (s *shortage) note(c *Core, disk block.DiskID) {
	if !s.on {
		*s = shortage{on: true, first: c.clock.tick}
	}
	s.disk, s.last = disk, c.clock.tick
}

// report tells the planner of refusals. It announces a shortage once it has lasted a while,
// and later its end. The end requires a period without refusals, because no request is waiting
// while all are being retried.
func (s *shortage) report(c *Core) {
	if !s.on {
		return
	}
	s.reportRefusal(c, &c.allocation.refusal)
	for _, rep := range c.replicas {
		s.reportRefusal(c, &rep.refusal)
	}
	waiting := s.waiting(c) > 0
	switch {
	case waiting && !s.announced && c.clock.tick-s.first >= RetryEvery:
		s.announced = true
		c.report("VolumeWaitsForSpace", s.disk, "writes wait for space; free some or add a disk, and they resume automatically")
	case !waiting && c.clock.tick-s.last > 2*RetryEvery:
		if s.announced {
			c.report("VolumeResumed", block.DiskID{}, "writes are no longer blocked by a lack of space")
		}
		*s = shortage{}
	}
}

// waiting returns the number of requests that wait for space.
func (s *shortage) waiting(c *Core) int {
	n := c.count[opSpace]
	if c.allocation.full {
		n += c.count[opAllocating]
	}
	return n
}
