package link

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// A chained sync is sent together with a write, and begins when that write has ended. Each of the
// two requests has its own reply.

// checkChain is check for a request that a chained sync follows.
func (r *request) checkChain() error {
	if r.op != opWrite {
		return fmt.Errorf("%w: a sync can be chained only to a write", block.ErrUnsupported)
	}
	return r.check()
}

// syncFollows reports whether the next request is this write's chained sync.
func (r *request) syncFollows() bool { return r.op == opWrite && r.flags&flagSyncFollows != 0 }

var errChain = fmt.Errorf("%w: a chained sync must directly follow the write that announces it", block.ErrInvalid)

// fitsChain reports whether a request is a chained sync exactly if one is due, and then belongs to
// its write.
func (c *conn) fitsChain(r *request) bool {
	if write := c.chained; write != nil {
		return r.op == opChainedSync && r.generation == write.generation && r.channel == write.channel
	}
	return r.op != opChainedSync
}
