package core

// Resyncs reports whether the repair is a step of a resync or migration. No client reads the target
// until every such step has succeeded, so the driver may use a block.Fill. The driver can call it
// without holding the core, until it reports the result.
func (a RepairRange) Resyncs() bool { return a.Op != nil && a.Op.repair.kind == kindResync }
