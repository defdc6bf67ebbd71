package copying

import (
	"errors"
	"io"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// readGap is the longest gap, in bytes, that a comparison reads through to save a request.
const readGap = 64 << 10

// wantedContent is what a range of at most block.MaxFill bytes should hold. Fills and clones look
// for it in other files. Positions are relative to off.
type wantedContent struct {
	disk   *device.Device
	off    int64
	wanted func(at int64, p []byte) bool // reports whether p is the right content for a block
}

// in returns those of the given blocks that have the right content in a file, and passes each to
// found, unless that is nil. A block that cannot be read does not match.
func (c wantedContent) in(f vfs.File, among block.BlockSet, found func(at int64, p []byte)) (equal block.BlockSet) {
	buf := c.disk.Digests.Get()
	defer c.disk.Digests.Put(buf)
	for start, end := range among.Spans(readGap) {
		n, err := f.ReadAt((*buf)[start:end], c.off+start)
		if err != nil && !errors.Is(err, io.EOF) { // a relative may be smaller
			c.disk.NoteReadError(err)
			continue
		}
		for at := start; at+block.FillBlock <= start+int64(n); at += block.FillBlock {
			if p := (*buf)[at : at+block.FillBlock]; among.Has(at) && c.wanted(at, p) {
				if equal.Add(at); found != nil {
					found(at, p)
				}
			}
		}
	}
	return equal
}

// reflink shares blocks of source with dst, as far as the file system can. The caller must read
// them back: the source may have changed since it was compared, or its cached pages may never have
// reached the device.
func (c wantedContent) reflink(dst vfs.File, source donor, blocks block.BlockSet) error {
	if blocks.Empty() {
		return nil
	}
	fits := c.disk.Space.Take(grid.Grain) // for the file system's extent maps
	defer c.disk.Space.Give(grid.Grain, fits)
	if !fits {
		return nil
	}
	for start, end := range blocks.Ranges() {
		err := source.reflink(dst, c.off+start, c.off+end)
		if err == nil {
			continue
		}
		// The cause may be a failed write-back of the source, even for ErrNoSpace. The kernel will
		// not report that again to an image that is opened later.
		if syncErr := source.Datasync(); syncErr != nil || errors.Is(err, block.ErrIO) {
			return c.disk.Fail(errors.Join(err, syncErr))
		}
		break
	}
	return nil
}
