package image

import (
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// imageFile is the name of an image's data file.
const imageFile = "head.img"

// dataFile is an open head.img. It is safe for concurrent use.
type dataFile struct {
	dev *device
	img vfs.File
	// unsharer is the same file, or nil if it cannot have shared blocks.
	unsharer vfs.Unsharer

	edges *[64]sync.Mutex // block locks (modulo 64) for read-modify-write; only on a direct disk
	batch turn            // held for batchSteps steps of a long trim or zeroing; taken before steps
	steps turn            // held for one step
}

// openDataFile opens head.img in an image's directory, and returns its size.
func openDataFile(d *device, dir vfs.Dir) (_ *dataFile, size int64, err error) {
	f := &dataFile{dev: d, batch: newTurn(), steps: newTurn()}
	if f.img, err = dir.Open(imageFile, d.dataFlag()); err != nil {
		return nil, 0, missingIsCorrupt(err)
	}
	var info vfs.Info
	if d.cacheUntrusted() {
		err = f.img.Evict()
	}
	if err == nil {
		info, err = f.img.Stat()
	}
	if err != nil {
		_ = f.img.Close()
		return nil, 0, err
	}
	if d.direct {
		f.edges = new([64]sync.Mutex)
	}
	if file, ok := f.img.(vfs.Unsharer); ok && d.reflink {
		f.unsharer = file
		_ = file.SetCopySize(grid.Grain) // without the hint, XFS only reserves more space for a while
	}
	return f, info.Size, nil
}

// asItIs reports whether p can be read or written at off without a bounce buffer.
func (f *dataFile) asItIs(p []byte, off int64) bool {
	return !f.dev.direct || off%grid.Grain == 0 && vfs.Aligned(p)
}

// readData reads any range into any memory.
func (f *dataFile) readData(p []byte, off int64) error {
	if f.asItIs(p, off) {
		_, err := f.img.ReadAt(p, off)
		return err
	}
	buf := f.dev.buffers.getFor(off, len(p))
	defer f.dev.buffers.put(buf)
	for len(p) > 0 {
		start := grid.Down(off)
		window := (*buf)[:min(grid.Up(off+int64(len(p)))-start, bounceSize)]
		if _, err := f.img.ReadAt(window, start); err != nil {
			return err
		}
		n := copy(p, window[off-start:])
		p, off = p[n:], off+int64(n)
	}
	return nil
}

// writeData writes any range from any memory.
func (f *dataFile) writeData(p []byte, off int64) error {
	if f.asItIs(p, off) {
		_, err := f.img.WriteAt(p, off)
		return err
	}
	buf := f.dev.buffers.getFor(off, len(p))
	defer f.dev.buffers.put(buf)
	for len(p) > 0 {
		n := min(int64(len(p)), bounceSize-off%grid.Grain)
		if err := f.writeBlocks(*buf, p[:n], off); err != nil {
			return err
		}
		p, off = p[n:], off+n
	}
	return nil
}

// writeBlocks writes p as whole 4 KiB blocks, assembled in buf. A partial first or last block needs
// a read-modify-write, so writes that share such a block are serialized.
func (f *dataFile) writeBlocks(buf, p []byte, off int64) error {
	start, end := grid.Down(off), grid.Up(off+int64(len(p)))
	window := buf[:end-start]
	defer f.lockEdges(start, end-grid.Grain)()
	headPart, tailPart := off > start, off+int64(len(p)) < end
	if headPart || tailPart && len(window) == grid.Grain {
		if err := f.readBlock(window[:grid.Grain], start); err != nil {
			return err
		}
	}
	if tailPart && len(window) > grid.Grain {
		if err := f.readBlock(window[len(window)-grid.Grain:], end-grid.Grain); err != nil {
			return err
		}
	}
	copy(window[off-start:], p)
	_, err := f.img.WriteAt(window, start)
	return err
}

// readBlock reads a block for a read-modify-write. ErrCorrupt: it cannot be read.
func (f *dataFile) readBlock(p []byte, off int64) error {
	_, err := f.img.ReadAt(p, off)
	switch {
	case errors.Is(err, io.EOF):
		return io.ErrUnexpectedEOF // sizes are whole blocks
	case errors.Is(err, block.ErrIO):
		return fmt.Errorf("%w: partial access to a block that cannot be read: %v", block.ErrCorrupt, err)
	}
	return err
}

// readEdges is readBlock for the blocks that a range covers in part.
func (f *dataFile) readEdges(off, end int64) error {
	buf := f.dev.buffers.getFor(0, grid.Grain)
	defer f.dev.buffers.put(buf)
	for _, at := range []int64{off, end} {
		if at%grid.Grain == 0 {
			continue
		}
		if err := f.readBlock((*buf)[:grid.Grain], grid.Down(at)); err != nil {
			return err
		}
	}
	return nil
}

// lockEdges locks two blocks, in a fixed order to avoid deadlock.
func (f *dataFile) lockEdges(first, last int64) (unlock func()) {
	n := int64(len(f.edges))
	a, b := first/grid.Grain%n, last/grid.Grain%n
	if a == b {
		f.edges[a].Lock()
		return f.edges[a].Unlock
	}
	f.edges[min(a, b)].Lock()
	f.edges[max(a, b)].Lock()
	return func() {
		f.edges[a].Unlock()
		f.edges[b].Unlock()
	}
}
