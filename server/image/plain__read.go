package image

import (
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// read reads a checked range, and verifies it if checksums are on.
func (i *plain) read(p []byte, off int64) error {
	if i.sums.on() {
		return i.readChecked(p, off)
	}
	return i.readRaw(p, off)
}

// readRaw is read without verification.
func (i *plain) readRaw(p []byte, off int64) error {
	length := int64(len(p))
	err := i.disk.fault.Hit(faultpoint.DiskRead, i.name)
	if err == nil {
		err = i.readData(p, off)
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, io.EOF):
		return i.errorAt("read", off, length, fmt.Errorf("%w: head.img is too short", block.ErrCorrupt))
	}
	return i.readFailed(off, length, err)
}

// readChecked reads and verifies a range. It reads a partial block whole.
func (i *plain) readChecked(p []byte, off int64) error {
	for len(p) > 0 {
		n := int(grid.Down(int64(len(p))))
		var err error
		if off%grid.Grain == 0 && n > 0 {
			err = i.readBlocks(p[:n], off)
		} else {
			buf := smallBuffer()
			err = i.readBlocks((*buf)[:grid.Grain], grid.Down(off))
			n = copy(p, (*buf)[off%grid.Grain:grid.Grain])
			freeSmall(buf)
		}
		if err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

func (i *plain) readBlocks(p []byte, off int64) error {
	i.sums.prefetch(off, int64(len(p)))
	if err := i.readRaw(p, off); err != nil {
		return err
	}
	if err := i.sums.verify(p, off); err != nil {
		return i.errorAt("read", off, int64(len(p)), err)
	}
	return nil
}

// tryRead is a read that never blocks, and reports whether it has succeeded. It checks the range itself.
func (i *plain) tryRead(p []byte, off int64) bool {
	length := int64(len(p))
	if length == 0 || i.disk.fault.Armed(faultpoint.DiskRead, i.name) || i.checkRange("read", off, length) != nil {
		return false
	}
	var pages held
	if _, ok := i.index.absent(off, length); !ok || i.disk.direct || !i.sums.hold(&pages, off, length) {
		return false
	}
	defer pages.release()
	n, err := i.img.TryReadAt(p, off)
	return err == nil && n == len(p) && pages.readable(p, off)
}
