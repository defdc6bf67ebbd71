package image

import "github.com/gabion-storage/gabion/internal/block"

// Stamp returns the highest stamp that was stored; see server/primary/STAMPS.md.
func (i *Image) Stamp() block.Stamp { return i.handle.Headers.Current().Stamp }

// StoreStamp durably raises the stamp. It needs no space, and syncs no data.
func (i *Image) StoreStamp(s block.Stamp) error { return i.RequireStamp(s, 0) }

// RequireStamp checks the image against a stamp that it is known to have stored. An image with a
// lower one was rolled back. One header write then raises the stamp and makes Content older than
// admitted, so the verdict lasts until Restore. With admitted 0 there is no content to distrust.
func (i *Image) RequireStamp(s block.Stamp, admitted block.Generation) error {
	return i.handle.Do(func() error { return i.handle.Headers.RaiseStamp(s, admitted) })
}
