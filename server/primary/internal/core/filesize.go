package core

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
)

// ErrTooLarge from a placement, an allocation or a growth means that an image file would pass the
// largest file of its file system. The disk is healthy, and waiting does not help.

// birthsTooLarge fails the requests that wait for a run beyond the limit with ErrNoSpace, whatever
// the on-full policy. The error does not say which run of a batch is beyond it, so the runs of a
// larger batch are first retried one at a time.
func (c *Core) birthsTooLarge(err error) {
	b := &c.births
	if len(b.batch) > 1 {
		c.returnBatch(nil)
		b.singly = len(b.wanted)
		return
	}
	if !b.limitReported {
		b.limitReported = true
		c.report("FileSizeLimit", block.DiskID{}, "writes at offset %d fail with ENOSPC: %v", int64(b.batch[0])<<c.runShift, err)
	}
	c.returnBatch(fmt.Errorf("%w: %v", block.ErrNoSpace, err))
}

// postponeGrowth reports whether err says that an in-sync replica cannot grow to the wanted size. The
// volume is then served at its present size, and the next map that is read starts another attempt.
func (c *Core) postponeGrowth(cp *Copy, err error) bool {
	if !errors.Is(err, block.ErrTooLarge) || !cp.obeyed() || cp.asked <= c.info.Size {
		return false
	}
	if cp.membership.Moved > 0 { // it may be about to delete the run in the way, and no event says when
		c.reads.wanted, c.reads.held = true, true
	}
	c.wantedSize = c.info.Size
	if c.cmd != nil {
		if confirm, ok := c.cmd.cmd.(ConfirmSize); ok { // an earlier growth, which all replicas have done
			c.wantedSize = confirm.Size
		}
	}
	return cp.asked > c.wantedSize
}
