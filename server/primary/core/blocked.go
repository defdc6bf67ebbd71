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
func (c *Core) reportUnreachable(rep *Replica) {
	if rep.outage.logged || rep.seal.switching || !rep.holdsData() {
		return
	}
	rep.outage.logged = true
	c.report(EventReplicaUnreachable, rep.Disk, "the replica on disk %s is out of service: %s", rep.Disk, rep.problem)
}

// countOutages advances each outage by one tick, and announces those that last.
func (c *Core) countOutages() {
	for _, rep := range c.replicas {
		o := &rep.outage
		if !o.logged || !rep.holdsData() { // its extent groups may have moved away
			c.endOutage(rep)
		} else if o.ticks++; o.ticks >= blockedTicks && !o.announced && rep.problem != "" {
			o.announced = true
			c.report("VolumeBlocked", rep.Disk, "requests to %s are waiting for disk %s: %s",
				text.Count(rep.groups, "extent group"), rep.Disk, rep.problem)
		}
	}
}

// endOutage notes that requests no longer wait for a replica.
func (c *Core) endOutage(rep *Replica) {
	switch {
	case !rep.outage.announced:
	case rep.state == replicaLive:
		c.report("VolumeResumed", rep.Disk, "disk %s is back in service", rep.Disk)
	default:
		c.report("VolumeResumed", rep.Disk, "requests no longer wait for disk %s", rep.Disk)
	}
	rep.outage = outage{}
}
