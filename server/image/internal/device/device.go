package device

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Device is what all images of one open disk share. It is safe for concurrent use. The disk's open
// sets the exported fields that are not atomic, and they are constant afterwards.
type Device struct {
	ID       block.DiskID
	Name     string // the id as text
	Geometry block.Geometry
	Log      *slog.Logger
	Fault    *fault.Set
	Spawn    func(task func()) // starts a step that may block, on another goroutine

	Dir, Volumes, Quarantine vfs.Dir

	Direct      bool     // data files bypass the page cache
	Reflink     bool     // the file system can share blocks between files
	Uncached    vfs.Flag // Direct, if the file system supports it
	LargeBlocks bool     // the file system allocates more than 4 KiB at a time

	Space space
	*syncQueue

	Buffers *Buffers
	Digests *Buffers // a separate pool, so that client I/O never waits for a digest or a fill
	// A read of a logged snapshot may wait for a fill of its base, so it must not hold that fill's
	// buffer.
	LoggedDigests *Buffers

	Syncs, RecordSyncs, ReadErrors, TrimsWritten, Defragmented atomic.Uint64

	Upgrading atomic.Bool // BallastFile is missing, and stays so until the resharing has ended
	ballast   Turn        // held to change BallastFile
	loans     loans

	instance *instance
	shadow   shadow
	failOnce sync.Once
	dead     atomic.Bool   // set after err
	err      error         // why the instance ended; written once, before dead
	failed   chan struct{} // closed after dead is set

	scratch sync.Mutex // held while a scratch file has a name

	// gate is held shared by operations on the disk, and exclusively by Close.
	gate   sync.RWMutex
	closed bool // guarded by gate
}

// New returns a device whose directories are not open yet.
func New(log *slog.Logger, faults *fault.Set) *Device {
	return &Device{
		Log: log, Fault: faults, Spawn: func(task func()) { go task() }, failed: make(chan struct{}),
		Buffers: newBuffers(), Digests: newBuffers(), LoggedDigests: newBuffers(),
		syncQueue: newSyncQueue(), ballast: NewTurn(), loans: loans{turn: NewTurn()},
	}
}

// DataFlag returns the flag with which head.img is opened.
func (d *Device) DataFlag() vfs.Flag {
	if d.Direct {
		return vfs.Direct
	}
	return 0
}

// BeforeClose runs do unless the disk is being closed, and makes Close wait for it. Unlike Enter,
// it never waits for a Close, which may be waiting for the caller.
func (d *Device) BeforeClose(do func() error) error {
	if !d.gate.TryRLock() { // only Close takes the write lock
		return fmt.Errorf("disk %s: closing: %w", d.Name, block.ErrShutdown)
	}
	defer d.gate.RUnlock()
	return do()
}

// Close waits for the running operations, calls closeImages, and closes the directories. Later
// calls have no effect.
func (d *Device) Close(closeImages func() error) error {
	d.gate.Lock()
	defer d.gate.Unlock()
	if d.closed {
		return nil
	}
	d.closed = true
	err := closeImages()
	d.closeDirs()
	return err
}

// AbortOpen closes a device whose open has failed, and returns the cause.
func (d *Device) AbortOpen(cause error) error {
	if d.instance != nil && errors.Is(cause, block.ErrIO) {
		cause = errors.Join(cause, d.instance.end()) // a successful retry cannot rule out data loss
	}
	d.closeDirs()
	return cause
}

// Enter begins an operation on the disk; Leave ends it.
func (d *Device) Enter() error {
	d.gate.RLock()
	if !d.closed && !d.dead.Load() {
		return nil
	}
	d.gate.RUnlock()
	if err := d.Err(); err != nil {
		return err
	}
	return fmt.Errorf("disk %s: closed: %w", d.Name, block.ErrShutdown)
}

// Leave ends an operation.
func (d *Device) Leave() { d.gate.RUnlock() }

// OpenDirs opens the directories below Dir, and syncs all three: a killed process may have left
// unsynced entries.
func (d *Device) OpenDirs() (err error) {
	if d.Volumes, err = d.Dir.OpenDir(VolumesDir); err != nil {
		return fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	if err := d.Dir.Mkdir(QuarantineDir); err != nil && !errors.Is(err, block.ErrExists) {
		return err
	}
	if d.Quarantine, err = d.Dir.OpenDir(QuarantineDir); err != nil {
		return err
	}
	return errors.Join(d.Dir.Sync(), d.Volumes.Sync(), d.Quarantine.Sync())
}

func (d *Device) closeDirs() {
	d.closeShadow()
	// d.Dir holds the lock, so close it last.
	for _, dir := range []vfs.Dir{d.Quarantine, d.Volumes, d.Dir} {
		if dir != nil {
			_ = dir.Close()
		}
	}
	if d.instance != nil {
		d.instance.close()
	}
}
