package core

import "github.com/gabion-storage/gabion/server/block"

const (
	// longDiscard is the length from which a trim or zeroing can have many fragments to free.
	longDiscard = 256 << 10
	// maxDiscards bounds the long ones in flight. A burst can outlast a device's request timeout, and
	// its next session waits for all that have started. See "Long queues" in server/primary/LOAD.md.
	maxDiscards = 4
)

// isLongDiscard reports whether a request counts towards maxDiscards.
func (op *Op) isLongDiscard() bool {
	r := op.Req
	return r.Length >= longDiscard && (r.Op == block.OpTrim || r.Op == block.OpZero) && op.conn.Number > 0
}

func (c *Core) withinDiscards(op *Op) bool {
	return !op.isLongDiscard() || op.inWindow || c.count[opDiscardBacklog] == 0 && c.discards < maxDiscards
}

// releaseDiscard makes the oldest held discard ready, if it may start.
func (c *Core) releaseDiscard() bool {
	return c.discards < maxDiscards && c.releaseOldest(opDiscardBacklog)
}
