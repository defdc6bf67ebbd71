package image

import (
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// asItIs reports whether p can be read or written at off without a bounce buffer.
func (i *Image) asItIs(p []byte, off int64) bool {
	return !i.disk.direct || off%grid.Grain == 0 && vfs.Aligned(p)
}

func (i *Image) readData(p []byte, off int64) error {
	if i.asItIs(p, off) {
		_, err := i.img.ReadAt(p, off)
		return err
	}
	buf := i.disk.buffers.getFor(off, len(p))
	defer i.disk.buffers.put(buf)
	for len(p) > 0 {
		start := grid.Down(off)
		window := (*buf)[:min(grid.Up(off+int64(len(p)))-start, bounceSize)]
		if _, err := i.img.ReadAt(window, start); err != nil {
			return err
		}
		n := copy(p, window[off-start:])
		p, off = p[n:], off+int64(n)
	}
	return nil
}

func (i *Image) writeData(p []byte, off int64) error {
	if i.asItIs(p, off) {
		_, err := i.img.WriteAt(p, off)
		return err
	}
	buf := i.disk.buffers.getFor(off, len(p))
	defer i.disk.buffers.put(buf)
	for len(p) > 0 {
		n := min(int64(len(p)), bounceSize-off%grid.Grain)
		if err := i.writeBlocks(*buf, p[:n], off); err != nil {
			return err
		}
		p, off = p[n:], off+n
	}
	return nil
}

// writeBlocks writes p as whole 4 KiB blocks, assembled in buf. A partial first or last block needs
// a read-modify-write, so writes that share such a block are serialized.
func (i *Image) writeBlocks(buf, p []byte, off int64) error {
	start, end := grid.Down(off), grid.Up(off+int64(len(p)))
	window := buf[:end-start]
	defer i.lockEdges(start, end-grid.Grain)()
	headPart, tailPart := off > start, off+int64(len(p)) < end
	if headPart || tailPart && len(window) == grid.Grain {
		if err := i.readBlock(window[:grid.Grain], start); err != nil {
			return err
		}
	}
	if tailPart && len(window) > grid.Grain {
		if err := i.readBlock(window[len(window)-grid.Grain:], end-grid.Grain); err != nil {
			return err
		}
	}
	copy(window[off-start:], p)
	_, err := i.img.WriteAt(window, start)
	return err
}

// readBlock reads a block for a read-modify-write. ErrCorrupt: it cannot be read.
func (i *Image) readBlock(p []byte, off int64) error {
	if i.logged != nil {
		return i.logged.readBlock(p, off)
	}
	_, err := i.img.ReadAt(p, off)
	switch {
	case errors.Is(err, io.EOF):
		return io.ErrUnexpectedEOF // sizes are whole blocks
	case errors.Is(err, block.ErrIO):
		return fmt.Errorf("%w: partial access to a block that cannot be read: %v", block.ErrCorrupt, err)
	}
	return err
}

// readEdges is readBlock for the blocks that a range covers in part.
func (i *Image) readEdges(off, end int64) error {
	buf := i.disk.buffers.getFor(0, grid.Grain)
	defer i.disk.buffers.put(buf)
	for _, at := range []int64{off, end} {
		if at%grid.Grain == 0 {
			continue
		}
		if err := i.readBlock((*buf)[:grid.Grain], grid.Down(at)); err != nil {
			return err
		}
	}
	return nil
}

// lockEdges locks two blocks, in a fixed order to avoid deadlock.
func (i *Image) lockEdges(first, last int64) (unlock func()) {
	n := int64(len(i.edges))
	a, b := first/grid.Grain%n, last/grid.Grain%n
	if a == b {
		i.edges[a].Lock()
		return i.edges[a].Unlock
	}
	i.edges[min(a, b)].Lock()
	i.edges[max(a, b)].Lock()
	return func() {
		i.edges[a].Unlock()
		i.edges[b].Unlock()
	}
}
