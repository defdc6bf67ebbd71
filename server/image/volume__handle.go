package image

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// handle is the part of an open image that does not depend on how its content is stored.
type handle struct {
	disk   *device
	images catalog
	entry  *volumeEntry // of the volume, even if the image is a retired base
	id     block.VolumeID
	name   string // of its directory: the volume's id as text, unless it is a retired base
	index  *index

	borrowed atomic.Bool // a snapshot has used it since the disk last looked for idle images

	user   spaceUser
	syncs  rounds
	layout layoutState

	// gate is held shared by every operation, and exclusively by shut, so that no descriptor is closed,
	// and its number reused, under a running operation.
	gate   sync.RWMutex
	closed bool

	desc struct { // volume.json
		mu    sync.Mutex
		value description
		valid bool
	}
}

// openHandle opens the index in an image's directory. The content must then read its records, and
// register its hooks.
func openHandle(d *device, images catalog, id block.VolumeID, name string, dir vfs.Dir) (_ *handle, err error) {
	v := &handle{disk: d, images: images, entry: images.entryFor(id), id: id, name: name, syncs: newRounds()}
	v.layout.turn = newTurn()
	if v.retired() { // a killed revert may have replaced the index
		if err := dir.Sync(); err != nil {
			return nil, d.fail(err)
		}
	}
	if v.index, err = openIndex(d, dir, id, name); err != nil {
		return nil, err
	}
	return v, nil
}

// shut waits for the running operations, refuses further ones, and closes the index after closeContent.
func (v *handle) shut(closeContent func()) {
	v.gate.Lock()
	defer v.gate.Unlock()
	v.closed = true
	closeContent()
	v.index.Close()
}

// Size is the volume's size in bytes.
func (v *handle) Size() int64 { return v.index.Size() }

// enter begins an operation and leave ends it. enter never waits for a close: a close waits for
// asynchronous operations, which the calling goroutine may have to complete.
func (v *handle) enter() error {
	if v.gate.TryRLock() { // only shut locks it
		if !v.closed && v.disk.Err() == nil {
			return nil
		}
		v.gate.RUnlock()
	}
	if err := v.disk.Err(); err != nil {
		return err
	}
	return fmt.Errorf("volume %s: image closed: %w", v.name, block.ErrShutdown)
}

// leave ends an operation.
func (v *handle) leave() { v.gate.RUnlock() }

// operation runs do between enter and leave, and prefixes its error with what.
func (v *handle) operation(what string, do func() error) error {
	if err := v.enter(); err != nil {
		return err
	}
	defer v.leave()
	if err := do(); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}

// retired reports whether the image is a base that its volume has left to the snapshots.
func (v *handle) retired() bool { return v.name != v.id.String() }

// grow durably increases the size, without updating the description.
func (v *handle) grow(size int64) error {
	before := v.Size()
	err := v.index.grow(size)
	if err == nil && size > before {
		v.entry.watcher.examineAll()
	}
	return err
}

// checkRange accepts a range of at least one byte inside the volume.
func (v *handle) checkRange(op string, off, length int64) error {
	if size := v.Size(); off < 0 || length <= 0 || length > size || off > size-length {
		return fmt.Errorf("%s volume %s: %w: %d bytes at %d of %d", op, v.name, block.ErrInvalid, length, off, size)
	}
	return nil
}

// checkRead accepts a range of the volume whose extents are all present.
func (v *handle) checkRead(op string, off, length int64) error {
	if err := v.checkRange(op, off, length); err != nil {
		return err
	}
	if e, ok := v.index.absent(off, length); !ok {
		return v.errorAt(op, off, length, fmt.Errorf("%w: extent %d has no record on disk %s", block.ErrCorrupt, e, v.disk.name))
	}
	return nil
}

// errorAt adds an operation and its range to an error.
func (v *handle) errorAt(op string, off, length int64, err error) error {
	return fmt.Errorf("%s volume %s, %d bytes at %d: %w", op, v.name, length, off, err)
}

// readFailed records a device read error and returns it as ErrIO.
func (v *handle) readFailed(off, length int64, err error) error {
	v.disk.noteReadError(err)
	if !errors.Is(err, block.ErrIO) {
		err = fmt.Errorf("%w: %v", block.ErrIO, err)
	}
	return v.errorAt("read", off, length, err)
}

// markAbsent marks the parts of a range whose extents are not present as AssumeChanged.
func (v *handle) markAbsent(m *block.ChangeMap, r grid.Range) {
	mark(m, v.index.absentIn(r), block.AssumeChanged)
}

// mark marks a set.
func mark(m *block.ChangeMap, set grid.Ranges, c block.Change) {
	for _, r := range set {
		m.Mark(r.Off, r.Len(), c)
	}
}

// readWith is an operation that checks a range, and then reads it.
func (v *handle) readWith(p []byte, off int64, read func(p []byte, off int64) error) error {
	if err := v.enter(); err != nil {
		return err
	}
	defer v.leave()
	if len(p) == 0 {
		return nil
	}
	if err := v.checkRead("read", off, int64(len(p))); err != nil {
		return err
	}
	return read(p, off)
}

// syncWith makes the finished writes durable. Concurrent callers share the calls of flush.
func (v *handle) syncWith(flush func() error) error {
	if !v.index.unsynced() {
		return nil
	}
	err := v.syncs.do(func() error { return v.syncOnce(flush) })
	if err == nil {
		err = v.disk.Err() // if another image has failed the disk, this sync proves nothing
	}
	if err != nil {
		return fmt.Errorf("sync volume %s: %w", v.name, err)
	}
	return nil
}

func (v *handle) syncOnce(flush func() error) error {
	covered := v.index.writes()
	if err := v.disk.fault.Hit(faultpoint.DiskSync, v.name); err != nil {
		return v.disk.syncFailed(err)
	}
	if err := flush(); err != nil {
		return err
	}
	v.index.noteSynced(covered)
	return nil
}

// betweenSyncs calls run while no flush of syncWith is running.
func (v *handle) betweenSyncs(run func() error) error { return v.syncs.between(run) }
