package plain

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file lets a posted write carry its own sync. "Commits" in IO.md has the rules.

// postDurable queues the write with its sync, if that leaves the image nothing else to sync. If it
// returns false, it had no effect.
func (p *posted) postDurable() bool {
	i, w := p.op.image, p.op.io
	if i.WriteCount.Unsynced() || i.FaultArmed(faultpoint.DiskSync) || !i.Disk.BeginDurable() {
		return false
	}
	p.durable = true // first, because the write may complete at once
	if i.Data.Raw.PostDurable(w.Data, w.Offset, p) {
		return true
	}
	p.durable = false
	i.Disk.EndSync(false)
	return false
}

// endDurable ends the instance if the sync has failed. Repeating the write then reports that.
func (p *posted) endDurable(err error) {
	d := p.op.image.Disk
	p.op.image.countSync()
	if d.EndSync(err == nil); err != nil && !errors.Is(err, vfs.ErrWouldBlock) {
		_ = d.SyncFailed(err)
	}
}
