package core

import "github.com/gabion-storage/gabion/internal/text"

// blockedTicks is how long requests wait for a replica before the history calls the volume blocked:
// 2 s. Marking a replica out, or sealing it again, usually takes milliseconds.
const blockedTicks = 10

// outage is a period in which a replica holds data and is in sync, but is not in service.
type outage struct {
	ticks     int
	logged    bool // EventReplicaUnreachable was sent
	announced bool // VolumeBlocked was sent
}

// reportUnreachable logs the first failure of an outage.
func (c *Core) reportUnreachable(cp *Copy) {
	if cp.outage.logged || cp.seal.switching || !cp.holdsData() {
		return
	}
	cp.outage.logged = true
	c.report(EventReplicaUnreachable, cp.Disk, "the replica on disk %s is out of service: %s", cp.Disk, cp.problem)
}

// countOutages advances each outage by one tick, and announces those that last.
func (c *Core) countOutages() {
	for _, cp := range c.replicas {
		o := &cp.outage
		if !o.logged || !cp.holdsData() { // its extent groups may have moved away
			c.endOutage(cp)
		} else if o.ticks++; o.ticks >= blockedTicks && !o.announced && cp.problem != "" {
			o.announced = true
			c.report("VolumeBlocked", cp.Disk, "requests to %s are waiting for disk %s: %s",
				text.Count(cp.runs, "extent group"), cp.Disk, cp.problem)
		}
	}
}

// endOutage notes that requests no longer wait for a replica.
func (c *Core) endOutage(cp *Copy) {
	switch {
	case !cp.outage.announced:
	case cp.state == replicaLive:
		c.report("VolumeResumed", cp.Disk, "disk %s is back in service", cp.Disk)
	default:
		c.report("VolumeResumed", cp.Disk, "requests no longer wait for disk %s", cp.Disk)
	}
	cp.outage = outage{}
}
