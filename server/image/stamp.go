package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
)

// Stamp returns the highest stamp that was stored; see server/primary/STAMPS.md.
func (i *Image) Stamp() block.Stamp {
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.header.stamp
}

// StoreStamp durably raises the stamp. It needs no space, and syncs no data.
func (i *Image) StoreStamp(s block.Stamp) error { return i.RequireStamp(s, 0) }

// RequireStamp checks the image against a stamp that it is known to have stored. An image with a
// lower one was rolled back. One header write then raises the stamp and makes Content older than
// admitted, so the verdict lasts until Restore. With admitted 0 there is no content to distrust.
func (i *Image) RequireStamp(s block.Stamp, admitted block.Generation) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	h := x.header
	if h.stamp >= s {
		return nil
	}
	if h.stamp = s; admitted > 0 {
		h.content = min(h.content, admitted-1)
	}
	if err := x.admit.runIndex(func() error { return x.writeHeader(h) }); err != nil {
		return fmt.Errorf("store the stamp of volume %s: %w", i.name, err)
	}
	return nil
}
