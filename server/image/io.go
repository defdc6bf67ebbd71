package image

import (
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// checkRange accepts a range of at least one byte inside the volume.
func (i *Image) checkRange(op string, off, length int64) error {
	if size := i.Size(); off < 0 || length <= 0 || length > size || off > size-length {
		return fmt.Errorf("%s volume %s: %w: %d bytes at %d of %d", op, i.name, block.ErrInvalid, length, off, size)
	}
	return nil
}

// checkRead accepts a range of the volume whose extents are all present.
func (i *Image) checkRead(op string, off, length int64) error {
	if err := i.checkRange(op, off, length); err != nil {
		return err
	}
	if e, ok := i.index.absent(off, length); !ok {
		return i.errorAt(op, off, length, fmt.Errorf("%w: extent %d has no record on disk %s", block.ErrCorrupt, e, i.disk.name))
	}
	return nil
}

func (i *Image) errorAt(op string, off, length int64, err error) error {
	return fmt.Errorf("%s volume %s, %d bytes at %d: %w", op, i.name, length, off, err)
}

// ReadAt fills p from off. ErrCorrupt: an extent is not present, or a block cannot be verified. May
// block.
// On a direct disk a p aligned to 4 KiB in memory, offset and length is used
// as it is; anything else goes through a bounded pool of aligned buffers.
func (i *Image) ReadAt(p []byte, off int64) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if len(p) == 0 {
		return nil
	}
	if err := i.checkRead("read", off, int64(len(p))); err != nil {
		return err
	}
	return i.read(p, off)
}

// read is ReadAt for a range that checkRead has accepted.
func (i *Image) read(p []byte, off int64) error {
	if i.logged != nil {
		return i.logged.read(p, off)
	}
	if i.sums.on() {
		return i.readChecked(p, off)
	}
	return i.readRaw(p, off)
}

func (i *Image) readRaw(p []byte, off int64) error {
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

// readFailed records a device read error and returns it as ErrIO.
func (i *Image) readFailed(off, length int64, err error) error {
	i.disk.noteReadError(err)
	if !errors.Is(err, block.ErrIO) {
		err = fmt.Errorf("%w: %v", block.ErrIO, err)
	}
	return i.errorAt("read", off, length, err)
}

// TryReadAt is a non-blocking ReadAt. If done is false, p is undefined and the caller must use
// ReadAt, which also reports any read error. err is set only if the image is closed or its disk has
// failed.
func (i *Image) TryReadAt(p []byte, off int64) (done bool, err error) {
	if err := i.enter(); err != nil {
		return false, err
	}
	defer i.leave()
	length := int64(len(p))
	if length == 0 || i.logged != nil || i.disk.fault.Armed(faultpoint.DiskRead, i.name) || i.checkRange("read", off, length) != nil {
		return false, nil
	}
	var pages held
	if _, ok := i.index.absent(off, length); !ok || i.disk.direct || !i.sums.hold(&pages, off, length) {
		return false, nil
	}
	defer pages.release()
	n, err := i.img.TryReadAt(p, off)
	return err == nil && n == len(p) && pages.readable(p, off), nil
}

// Write executes an OpWrite, OpTrim or OpZero after making its dirty bits durable, and always
// releases the credit. ErrPrecondition: an extent is not present. ErrCorrupt: the write covers part
// of a bad 4 KiB block. After ErrCorrupt or ErrNoSpace, each readable block is either old
// or new, and the instance continues.
func (i *Image) Write(w *block.IO) error {
	if err := i.enter(); err != nil {
		i.Release(w)
		return err
	}
	defer i.leave()
	err := i.write(w)
	i.disk.space.give(credit(w), err == nil)
	if err != nil {
		return i.errorAt(w.Op.String(), w.Offset, w.Length, err)
	}
	return nil
}

func (i *Image) write(w *block.IO) error {
	if !w.Op.Mutates() || w.Op == block.OpWrite && int64(len(w.Data)) != w.Length {
		return fmt.Errorf("%w: %d bytes of data", block.ErrInvalid, len(w.Data))
	}
	if err := i.checkRange(w.Op.String(), w.Offset, w.Length); err != nil {
		return err
	}
	switch a := writeOf(w); {
	case i.logged != nil:
		return i.logged.write(w)
	case credit(w) == 0 && !i.index.isSaved(&a):
		return i.eraseInSteps(w)
	}
	return i.writePlain(w, nil)
}

func (i *Image) writePlain(w *block.IO, released grid.Ranges) error {
	a := writeOf(w)
	a.released = released
	if err := i.index.admit(&a); err != nil {
		return err
	}
	i.unshareAround(w)
	healed, err := i.writeChecked(&a, w)
	i.index.finish(&a)
	if err != nil {
		return err
	}
	return i.persistHealed(healed)
}

// execute changes the data of a prepared write.
func (i *Image) execute(a *access, w *block.IO) error {
	err := i.disk.fault.Hit(faultpoint.DiskWrite, i.name)
	if err == nil {
		err = i.apply(a, w)
	}
	if err != nil {
		return i.writeFailed(w, err)
	}
	return nil
}

// writeFailed handles a failed write. A partial write to an unreadable block does not end the
// instance, because it says nothing about the rest of the disk.
func (i *Image) writeFailed(w *block.IO, err error) error {
	if errors.Is(err, block.ErrIO) { // the kernel's own read-modify-write may have failed to read
		if unread := i.readEdges(w.Offset, w.Offset+w.Length); errors.Is(unread, block.ErrCorrupt) {
			err = unread
		}
	}
	if errors.Is(err, block.ErrCorrupt) {
		i.disk.noteReadError(err)
		return err
	}
	return i.disk.failUnlessFull(err)
}

func (i *Image) apply(a *access, w *block.IO) error {
	switch {
	case hasData(w):
		return i.writeData(w.Data, w.Offset)
	case w.Op == block.OpWrite:
		return i.zeroAllocated(w.Offset, w.Length)
	case credit(w) == 0 || i.preallocated.Load() && i.overwritesInPlace(w):
		return i.erase(grid.Range{Off: w.Offset, End: w.Offset + w.Length}, a.released)
	}
	defer i.backlog.examine(grid.WholeBlocks(w.Offset, w.Length))
	err := i.inSteps(w.Offset, w.Length, i.img.ZeroRange)
	if errors.Is(err, block.ErrUnsupported) {
		return i.writeZeros(w.Offset, w.Length)
	}
	return err
}

// Sync makes every write completed before the call durable. Concurrent calls
// share syncs, but a call is covered only by a sync that started after it. A
// failed sync is never repeated: it ends the disk's instance.
func (i *Image) Sync() error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	return i.sync()
}

func (i *Image) sync() error {
	if !i.index.unsynced() {
		return nil
	}
	err := i.syncs.do(i.syncOnce)
	if err == nil {
		err = i.disk.Err() // if another image has failed the disk, this sync proves nothing
	}
	if err != nil {
		return fmt.Errorf("sync volume %s: %w", i.name, err)
	}
	return nil
}

func (i *Image) syncOnce() error {
	covered := i.index.writes()
	err := i.disk.fault.Hit(faultpoint.DiskSync, i.name)
	if err == nil && i.logged != nil {
		if err := i.logged.commit(); err != nil {
			return err // after ErrNoSpace, the changes are still in memory
		}
	} else if err == nil {
		i.disk.syncs.Add(1)
		err = i.disk.queue.runData(i.img.Datasync)
	}
	if err != nil {
		return i.disk.failUnlessFull(fmt.Errorf("%w: %w", errSync, err))
	}
	i.index.noteSynced(covered)
	return nil
}
