package plain

import (
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
)

// Read reads a checked range, and verifies it if checksums are on.
func (i *Image) Read(p []byte, off int64) error {
	if i.Sums.On() {
		return i.readChecked(p, off)
	}
	return i.ReadRaw(p, off)
}

// ReadRaw is Read without verification.
func (i *Image) ReadRaw(p []byte, off int64) error {
	length := int64(len(p))
	err := i.Fault(faultpoint.DiskRead)
	if err == nil {
		err = i.Data.ReadData(p, off)
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, io.EOF):
		return i.ErrorAt("read", off, length, fmt.Errorf("%w: head.img is too short", block.ErrCorrupt))
	}
	return i.ReadFailed(off, length, err)
}

// readChecked reads and verifies a range. It reads a partial block whole.
func (i *Image) readChecked(p []byte, off int64) error {
	for len(p) > 0 {
		n := int(grid.Down(int64(len(p))))
		var err error
		if off%grid.Grain == 0 && n > 0 {
			err = i.readBlocks(p[:n], off)
		} else {
			buf := device.SmallBuffer()
			err = i.readBlocks((*buf)[:grid.Grain], grid.Down(off))
			n = copy(p, (*buf)[off%grid.Grain:grid.Grain])
			device.FreeSmall(buf)
		}
		if err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

func (i *Image) readBlocks(p []byte, off int64) error {
	i.Sums.Prefetch(off, int64(len(p)))
	if err := i.ReadRaw(p, off); err != nil {
		return err
	}
	if err := i.Sums.Verify(p, off); err != nil {
		return i.ErrorAt("read", off, int64(len(p)), err)
	}
	return nil
}

// readCached is a read from the page cache. It fails only if the image is closed or its disk has
// failed, and declines after any other error, which the blocking read then reports.
func (i *Image) readCached(p []byte, off int64) (accepted bool, err error) {
	if err := i.Enter(); err != nil {
		return true, err
	}
	defer i.Leave()
	length := int64(len(p))
	if length == 0 || i.FaultArmed(faultpoint.DiskRead) || i.CheckRange("read", off, length) != nil {
		return false, nil
	}
	var pages sums.Held
	if _, ok := i.Index.Absent(off, length); !ok || i.Disk.Direct || !i.Sums.Hold(&pages, off, length) {
		return false, nil
	}
	defer pages.Release()
	n, err := i.Data.Raw.TryReadAt(p, off)
	return err == nil && n == len(p) && pages.Readable(p, off), nil
}
