package core

import (
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// shortage is a time in which requests were refused for want of space.
type shortage struct {
	on          bool
	told        bool
	disk        block.DiskID  // that refused first; zero: placement
	first, last time.Duration // Ticks of the refusals
}

// SpaceChanged says that a disk may have room again.
func (c *Core) SpaceChanged() {
	c.births.held = false
	c.wake(opSpace)
}

// spaceShort notes that a request waits for space.
func (c *Core) spaceShort(disk block.DiskID) {
	if s := &c.short; !s.on {
		*s = shortage{on: true, disk: disk, first: c.now}
	}
	c.short.last = c.now
}

// settleSpace tells of a shortage when it lasts, and of the end of one that was
// told: after a while without a refusal, as none waits while all are tried again.
func (c *Core) settleSpace() {
	s := &c.short
	if !s.on {
		return
	}
	waiting := c.waitForSpace() > 0
	switch {
	case waiting && !s.told && c.now-s.first >= RetryEvery:
		s.told = true
		c.report("VolumeWaitsForSpace", s.disk, "writes wait for space; free some or add a disk, and they go on by themselves")
	case !waiting && c.now-s.last > 2*RetryEvery:
		if s.told {
			c.report("VolumeResumed", block.DiskID{}, "no write waits for space any more")
		}
		*s = shortage{}
	}
}

// waitForSpace is how many requests do.
func (c *Core) waitForSpace() int {
	n := c.count[opSpace]
	if c.births.full {
		n += c.count[opBirth]
	}
	return n
}
