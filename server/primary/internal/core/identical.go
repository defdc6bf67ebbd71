package core

// identical reports whether the in-sync replicas have the same content. No mutation may be running.
// Unlike ReplicasEqual, it tolerates requests that have changed nothing.
func (c *Core) identical() bool {
	harmless := 0
	for _, a := range c.attachments {
		for _, cn := range a.conns {
			for op := cn.firstOp; op != nil; op = op.nextConn {
				if op.lock.held && op.repair == nil && !op.partial {
					harmless++
				}
			}
		}
	}
	return c.reconciliation.finished() && !c.reconciliation.due && !c.diverged && c.locks.entries == harmless
}
