package core

import "slices"

// identical reports whether the in-sync replicas have the same content, apart from mutations that
// are in flight for the first time. Unlike ReplicasEqual, it tolerates all other requests, and the
// steps of scrubs and resyncs.
func (c *Core) identical() bool {
	return c.reconciliation.finished() && !c.diverged && !c.locks.some((*Op).differs)
}

// allInService reports whether every replica with data is in sync and live.
func (c *Core) allInService() bool {
	return !slices.ContainsFunc(c.replicas, func(rep *Replica) bool {
		return rep.recorded && rep.groups > 0 && (!rep.inSync() || rep.state != replicaLive)
	})
}
