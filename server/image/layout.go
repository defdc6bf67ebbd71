package image

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// StoreLayout durably replaces the layout record, and updates "whole" in volume.json. It needs no
// space unless the record has grown by a page.
//
// ErrNoSpace, ErrTooLarge and ErrFormat mean that the record could not be stored, and that the
// previous one durably counts as not current instead. The image remains usable. ErrNoSpace also
// stands for a lack of file descriptors or memory.
func (i *Image) StoreLayout(l *block.Layout) error { return i.handle.StoreLayout(l) }

// AbandonLayout durably makes the layout record count as not current, until the next StoreLayout.
// It must precede any use of the image by a primary that does not maintain the record.
func (i *Image) AbandonLayout() error { return i.handle.OutdateLayout() }

// Evidence returns the image's layout record, with what block.Prove needs to judge it.
func (i *Image) Evidence() (e block.Evidence, err error) { return i.handle.Evidence() }

// ReadEvidence reads the layout record in the directory of an image that is not open. It writes
// nothing. It fails only if head.idx has no valid header.
func ReadEvidence(dir vfs.Dir, disk block.DiskID) (block.Evidence, error) {
	h, err := index.ReadNewestHeader(dir)
	if err != nil {
		return block.Evidence{}, err
	}
	return volume.ReadEvidence(dir, disk, h), nil
}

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
