package datafile

import (
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// FileName is the name of an image's data file.
const FileName = "head.img"

// File is an open head.img. It is safe for concurrent use.
type File struct {
	dev *device.Device
	Raw vfs.File

	edges *[64]sync.Mutex // block locks (modulo 64) for read-modify-write; only on a direct disk
	batch device.Turn     // held for batchSteps steps of a long trim or zeroing; taken before steps
	steps device.Turn     // held for one step
}

// Open opens head.img in an image's directory, and returns its size.
func Open(d *device.Device, dir vfs.Dir) (_ *File, size int64, err error) {
	f := &File{dev: d, batch: device.NewTurn(), steps: device.NewTurn()}
	if f.Raw, err = dir.Open(FileName, d.DataFlag()); err != nil {
		return nil, 0, device.MissingIsCorrupt(err)
	}
	var info vfs.Info
	if d.CacheUntrusted() {
		err = f.Raw.Evict()
	}
	if err == nil {
		info, err = f.Raw.Stat()
	}
	if err != nil {
		_ = f.Raw.Close()
		return nil, 0, err
	}
	if d.Direct {
		f.edges = new([64]sync.Mutex)
	}
	return f, info.Size, nil
}

// PrepareSharing prepares the file for writes to shared blocks, before its first use.
func (f *File) PrepareSharing() {
	if f.dev.Reflink {
		_ = f.Raw.SetCopySize(grid.Grain) // without the hint, XFS only reserves more space for a while
	}
}

// asItIs reports whether p can be read or written at off without a bounce buffer.
func (f *File) asItIs(p []byte, off int64) bool {
	return !f.dev.Direct || off%grid.Grain == 0 && vfs.Aligned(p)
}

// ReadData reads any range into any memory.
func (f *File) ReadData(p []byte, off int64) error {
	if f.asItIs(p, off) {
		_, err := f.Raw.ReadAt(p, off)
		return err
	}
	buf := f.dev.Buffers.GetFor(off, len(p))
	defer f.dev.Buffers.Put(buf)
	for len(p) > 0 {
		start := grid.Down(off)
		window := (*buf)[:min(grid.Up(off+int64(len(p)))-start, device.BounceSize)]
		if _, err := f.Raw.ReadAt(window, start); err != nil {
			return err
		}
		n := copy(p, window[off-start:])
		p, off = p[n:], off+int64(n)
	}
	return nil
}

// WriteData writes any range from any memory.
func (f *File) WriteData(p []byte, off int64) error { return f.WriteOver(Edges{}, p, off) }

// Edges is the blocks that a write covers in part, as far as the caller has read them.
type Edges [2]struct {
	Off  int64
	Data []byte // nil: not read
}

// WriteOver is a WriteData that does not read the known edges again.
func (f *File) WriteOver(known Edges, p []byte, off int64) error {
	if f.asItIs(p, off) {
		_, err := f.Raw.WriteAt(p, off)
		return err
	}
	buf := f.dev.Buffers.GetFor(off, len(p))
	defer f.dev.Buffers.Put(buf)
	for len(p) > 0 {
		n := min(int64(len(p)), device.BounceSize-off%grid.Grain)
		if err := f.writeBlocks(known, *buf, p[:n], off); err != nil {
			return err
		}
		p, off = p[n:], off+n
	}
	return nil
}

// writeBlocks writes p as whole 4 KiB blocks, assembled in buf. A partial first or last block needs
// a read-modify-write, so writes that share such a block are serialized.
func (f *File) writeBlocks(known Edges, buf, p []byte, off int64) error {
	start, end := grid.Down(off), grid.Up(off+int64(len(p)))
	window := buf[:end-start]
	defer f.lockEdges(start, end-grid.Grain)()
	headPart, tailPart := off > start, off+int64(len(p)) < end
	if headPart || tailPart && len(window) == grid.Grain {
		if err := f.readEdge(known, window[:grid.Grain], start); err != nil {
			return err
		}
	}
	if tailPart && len(window) > grid.Grain {
		if err := f.readEdge(known, window[len(window)-grid.Grain:], end-grid.Grain); err != nil {
			return err
		}
	}
	copy(window[off-start:], p)
	_, err := f.Raw.WriteAt(window, start)
	return err
}

func (f *File) readEdge(known Edges, p []byte, off int64) error {
	for _, e := range known {
		if e.Data != nil && e.Off == off {
			copy(p, e.Data)
			return nil
		}
	}
	return f.ReadBlock(p, off)
}

// ReadBlock reads a block for a read-modify-write. ErrCorrupt: it cannot be read.
func (f *File) ReadBlock(p []byte, off int64) error {
	_, err := f.Raw.ReadAt(p, off)
	switch {
	case errors.Is(err, io.EOF):
		return io.ErrUnexpectedEOF // sizes are whole blocks
	case errors.Is(err, block.ErrIO):
		return fmt.Errorf("%w: partial access to a block that cannot be read: %v", block.ErrCorrupt, err)
	}
	return err
}

// ReadEdges is ReadBlock for the blocks that a range covers in part.
func (f *File) ReadEdges(off, end int64) error {
	buf := f.dev.Buffers.GetFor(0, grid.Grain)
	defer f.dev.Buffers.Put(buf)
	for _, at := range []int64{off, end} {
		if at%grid.Grain == 0 {
			continue
		}
		if err := f.ReadBlock((*buf)[:grid.Grain], grid.Down(at)); err != nil {
			return err
		}
	}
	return nil
}

// lockEdges locks two blocks, in a fixed order to avoid deadlock.
func (f *File) lockEdges(first, last int64) (unlock func()) {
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
