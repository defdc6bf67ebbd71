package volume

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Handle is the part of an open image that does not depend on how its content is stored.
type Handle struct {
	Disk         *device.Device
	Images       Catalog
	Entry        *Entry // of the volume, even if the image is a retired base
	ID           block.VolumeID
	Name         string // of its directory: the volume's id as text, unless it is a retired base
	Index        *index.Index
	*index.Parts // of Index

	Borrowed     atomic.Bool // a snapshot has used it since the disk last looked for idle images
	Preallocated atomic.Bool // the policy in its description; only a plain image acts on it

	user   SpaceUser
	syncs  device.Rounds
	layout layoutState

	// gate is held shared by every operation, and exclusively by Shut, so that no descriptor is
	// closed, and its number reused, under a running operation.
	gate   sync.RWMutex
	closed bool

	desc struct { // volume.json
		mu    sync.Mutex
		value Description
		valid bool

		inodes []uint64 // of the other files in the stamp; see StampFiles
	}
}

// Open opens the index in an image's directory. The content must then read its records, and
// register its hooks.
func Open(d *device.Device, images Catalog, id block.VolumeID, name string, dir vfs.Dir) (_ *Handle, err error) {
	v := &Handle{Disk: d, Images: images, Entry: images.EntryFor(id), ID: id, Name: name, syncs: device.NewRounds()}
	v.layout.turn = device.NewTurn()
	if v.Retired() { // a killed revert may have replaced the index
		if err := dir.Sync(); err != nil {
			return nil, d.Fail(err)
		}
	}
	if v.Index, err = index.Open(d, dir, id, name); err != nil {
		return nil, err
	}
	v.Parts = &v.Index.Parts
	return v, nil
}

// Shut waits for the running operations, refuses further ones, and closes the index after
// closeContent.
func (v *Handle) Shut(closeContent func()) {
	v.gate.Lock()
	defer v.gate.Unlock()
	v.closed = true
	closeContent()
	v.Index.Close()
}

// Size is the volume's size in bytes.
func (v *Handle) Size() int64 { return v.Headers.Size() }

// Enter begins an operation and Leave ends it. Enter never waits for a close: a close waits for
// asynchronous operations, which the calling goroutine may have to complete.
func (v *Handle) Enter() error {
	if v.gate.TryRLock() { // only Shut locks it
		if !v.closed && v.Disk.Err() == nil {
			return nil
		}
		v.gate.RUnlock()
	}
	if err := v.Disk.Err(); err != nil {
		return err
	}
	return fmt.Errorf("volume %s: image closed: %w", v.Name, block.ErrShutdown)
}

// Leave ends an operation.
func (v *Handle) Leave() { v.gate.RUnlock() }

// Do runs an operation between Enter and Leave.
func (v *Handle) Do(operation func() error) error {
	if err := v.Enter(); err != nil {
		return err
	}
	defer v.Leave()
	return operation()
}

// Operation is a Do that prefixes the error of do with what.
func (v *Handle) Operation(what string, do func() error) error {
	if err := v.Enter(); err != nil {
		return err
	}
	defer v.Leave()
	if err := do(); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}

// Fault returns the error that a test has injected for this image at a point.
func (v *Handle) Fault(point string) error { return v.Disk.Fault.Hit(point, v.Name) }

// FaultArmed reports whether Fault might delay or fail. It never blocks.
func (v *Handle) FaultArmed(point string) bool { return v.Disk.Fault.Armed(point, v.Name) }

// Retired reports whether the image is a base that its volume has left to the snapshots.
func (v *Handle) Retired() bool { return v.Name != v.ID.String() }

// Grow durably increases the size, without updating the description.
func (v *Handle) Grow(size int64) error {
	before := v.Size()
	err := v.Index.Grow(size)
	if err == nil && size > before {
		v.Entry.ExamineAll()
	}
	return err
}

// CheckRange accepts a range of at least one byte inside the volume.
func (v *Handle) CheckRange(op string, off, length int64) error {
	if size := v.Size(); off < 0 || length <= 0 || length > size || off > size-length {
		return fmt.Errorf("%s volume %s: %w: %d bytes at %d of %d", op, v.Name, block.ErrInvalid, length, off, size)
	}
	return nil
}

// CheckRead accepts a range of the volume whose extents are all present.
func (v *Handle) CheckRead(op string, off, length int64) error {
	if err := v.CheckRange(op, off, length); err != nil {
		return err
	}
	if e, ok := v.Index.Absent(off, length); !ok {
		return v.ErrorAt(op, off, length, fmt.Errorf("%w: extent %d has no record on disk %s", block.ErrCorrupt, e, v.Disk.Name))
	}
	return nil
}

// ErrorAt adds an operation and its range to an error.
func (v *Handle) ErrorAt(op string, off, length int64, err error) error {
	return fmt.Errorf("%s volume %s, %d bytes at %d: %w", op, v.Name, length, off, err)
}

// ReadFailed records a device read error and returns it as ErrIO.
func (v *Handle) ReadFailed(off, length int64, err error) error {
	v.Disk.NoteReadError(err)
	if !errors.Is(err, block.ErrIO) {
		err = fmt.Errorf("%w: %v", block.ErrIO, err)
	}
	return v.ErrorAt("read", off, length, err)
}

// MarkAbsent marks the parts of a range whose extents are not present as AssumeChanged.
func (v *Handle) MarkAbsent(m *block.ChangeMap, r grid.Range) {
	Mark(m, v.Index.AbsentIn(r), block.AssumeChanged)
}

// Mark marks a set.
func Mark(m *block.ChangeMap, set grid.Ranges, c block.Change) {
	for _, r := range set {
		m.Mark(r.Off, r.Len(), c)
	}
}

// ReadWith is an operation that checks a range, and then reads it.
func (v *Handle) ReadWith(p []byte, off int64, read func(p []byte, off int64) error) error {
	if err := v.Enter(); err != nil {
		return err
	}
	defer v.Leave()
	if len(p) == 0 {
		return nil
	}
	if err := v.CheckRead("read", off, int64(len(p))); err != nil {
		return err
	}
	return read(p, off)
}

// SyncWith makes the finished writes durable. Concurrent callers share the calls of flush.
func (v *Handle) SyncWith(flush func() error) error {
	if !v.WriteCount.Unsynced() {
		return nil
	}
	err := v.syncs.Do(func() error { return v.syncOnce(flush) })
	if err == nil {
		err = v.Disk.Err() // if another image has failed the disk, this sync proves nothing
	}
	if err != nil {
		return fmt.Errorf("sync volume %s: %w", v.Name, err)
	}
	return nil
}

func (v *Handle) syncOnce(flush func() error) error {
	covered := v.WriteCount.Total()
	if err := v.Fault(faultpoint.DiskSync); err != nil {
		return v.Disk.SyncFailed(err)
	}
	if err := flush(); err != nil {
		return err
	}
	v.WriteCount.NoteSynced(covered)
	return nil
}

// BetweenSyncs calls run while no flush of SyncWith is running.
func (v *Handle) BetweenSyncs(run func() error) error { return v.syncs.Between(run) }

// ErrMustWait means that a write must be repeated with WaitForAll, and still holds its credit. No
// caller of the image sees it.
var ErrMustWait = errors.New("the write needs the blocking path")

var errReleased = errors.New("the write is not executed")

// SpaceUser is the content's part in the space credit of a write.
type SpaceUser interface {
	// NoteReserved announces a write that asks for credit. It must not block.
	NoteReserved(w *block.IO)
	// OverwritesInPlace reports whether a write needs no space.
	OverwritesInPlace(w *block.IO) bool
}

// SetSpaceUser registers the content, before the first write.
func (v *Handle) SetSpaceUser(u SpaceUser) { v.user = u }

// HasData reports whether w is a write with a byte that is not zero. Any other write leaves holes
// as they are.
func HasData(w *block.IO) bool { return w.Op == block.OpWrite && !grid.AllZeros(w.Data) }

// Credit returns the disk space that an operation may consume, in bytes.
func Credit(w *block.IO) int64 {
	if w.Op == block.OpWrite || w.Op == block.OpZero && w.NoHole {
		const unit = block.LockGrain
		return (w.Offset+w.Length+unit-1)/unit*unit - w.Offset/unit*unit
	}
	return 0
}

// Reserve takes the space credit of a write; Settle must follow. ErrNoSpace: it does not fit.
func (v *Handle) Reserve(w *block.IO) error {
	if err := v.Enter(); err != nil {
		return err
	}
	defer v.Leave()
	if err := v.CheckRange(w.Op.String(), w.Offset, w.Length); err != nil {
		return err
	}
	n := Credit(w)
	if n == 0 {
		return nil
	}
	v.countWrite(w)
	d := v.Disk
	err := v.Fault(faultpoint.DiskSpace)
	if d.Space.Take(n) && err == nil {
		return nil
	}
	if err == nil {
		if v.user.OverwritesInPlace(w) {
			return nil // overwriting works on a full disk
		}
		err = block.ErrNoSpace
	}
	d.Space.Give(n, false)
	return fmt.Errorf("volume %s: %d bytes at %d: disk %s: %w", v.Name, w.Length, w.Offset, d.Name, err)
}

// TryReserve is a Reserve that never waits. If it returns false, it had no effect.
func (v *Handle) TryReserve(w *block.IO) bool {
	if v.Enter() != nil {
		return false
	}
	defer v.Leave()
	if v.CheckRange(w.Op.String(), w.Offset, w.Length) != nil || v.FaultArmed(faultpoint.DiskSpace) {
		return false
	}
	if n := Credit(w); n > 0 {
		if !v.Disk.Space.TryTake(n) {
			return false
		}
		v.countWrite(w)
	}
	return true
}

func (v *Handle) countWrite(w *block.IO) {
	v.user.NoteReserved(w)
	v.Entry.Written.Add(Credit(w))
}

// ReserveOnLoan is Reserve for a write whose space the disk has lent.
func (v *Handle) ReserveOnLoan(w *block.IO) {
	v.Disk.Space.Hold(Credit(w))
	v.countWrite(w)
}

// Settle returns the credit of a write that has ended with err, and reports whether it has. This is
// the only place that does so.
func (v *Handle) Settle(w *block.IO, err error) (done bool) {
	if errors.Is(err, ErrMustWait) {
		return false
	}
	v.Disk.Space.Give(Credit(w), err == nil)
	return true
}

// Release settles a write that will not be executed.
func (v *Handle) Release(w *block.IO) { v.Settle(w, errReleased) }

// WriteWith is an operation that executes a write, and settles its credit. If execute returns
// ErrMustWait, the write is not done, and the error is nil.
func (v *Handle) WriteWith(w *block.IO, execute func() error) (done bool, err error) {
	if err := v.Enter(); err != nil {
		return v.Settle(w, err), err
	}
	defer v.Leave()
	err = execute()
	if done = v.Settle(w, err); done && err != nil {
		return true, v.ErrorAt(w.Op.String(), w.Offset, w.Length, err)
	}
	return done, nil
}

// CheckWrite accepts a well-formed write, trim or zeroing inside the volume.
func (v *Handle) CheckWrite(w *block.IO) error {
	if !w.Op.Mutates() || w.Op == block.OpWrite && int64(len(w.Data)) != w.Length {
		return fmt.Errorf("%w: %d bytes of data", block.ErrInvalid, len(w.Data))
	}
	return v.CheckRange(w.Op.String(), w.Offset, w.Length)
}
