package core

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// ErrTooLarge from a placement, an allocation or a growth means that an image file would pass the
// largest file of its file system. The disk is healthy, and waiting does not help.

// tooLarge fails the requests that wait for an extent group beyond the limit with ErrNoSpace,
// whatever the on-full policy. The error does not say which group of a batch is beyond it, so the
// groups of a larger batch are first retried one at a time.
func (b *allocation) tooLarge(c *Core, err error) {
	if len(b.batch) > 1 {
		b.returnBatch(c, nil)
		b.singly = len(b.wanted)
		return
	}
	if !b.limitReported {
		b.limitReported = true
		c.report("FileSizeLimit", block.DiskID{}, "writes at offset %d fail with ENOSPC: %v", int64(b.batch[0])<<c.groups.shift, err)
	}
	b.returnBatch(c, fmt.Errorf("%w: %v", block.ErrNoSpace, err))
}

// postponeGrowth reports whether err says that an in-sync replica cannot grow to the wanted size.
// The volume is then served at its present size, and the next map that is read starts another
// attempt.
func (c *Core) postponeGrowth(rep *Replica, err error) bool {
	if !errors.Is(err, block.ErrTooLarge) || !rep.required() || rep.requestedSize <= c.info.Size {
		return false
	}
	// Poll: the disk may be about to delete the extent group that is in the way, and no event says when.
	if rep.record.Moved > 0 {
		c.reads.wanted, c.reads.deferred = true, true
	}
	c.wantedSize = c.info.Size
	// Keep the size of an earlier growth that all replicas have completed.
	if confirm, ok := c.commands.pendingAs[ConfirmSize](); ok {
		c.wantedSize = confirm.Size
	}
	return rep.requestedSize > c.wantedSize
}
