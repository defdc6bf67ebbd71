package link

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// A chained sync is sent together with a write, and begins when that write has ended. Each of the
// two requests has its own reply.

// ChainsSyncs reports whether the server's release can chain a sync to a write.
func (c *Client) ChainsSyncs() bool { return c.version >= chainVersion }

// checkChain is check for a request that a chained sync follows.
func (c *Client) checkChain(r *request) error {
	if r.op != opWrite || !c.ChainsSyncs() {
		return fmt.Errorf("%w: the server of disk %s cannot chain a sync to this request", block.ErrUnsupported, c.hello.Disk)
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
