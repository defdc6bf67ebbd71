package image

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/fault"
	"github.com/gabion-storage/gabion/server/vfs"
)

// device is what all images of one open disk share. It is safe for concurrent use. The disk's open
// sets the exported fields, which are constant afterwards.
type device struct {
	id       block.DiskID
	name     string // the id as text
	geometry block.Geometry
	log      *slog.Logger
	fault    *fault.Set
	spawn    func(task func()) // starts a step that may block, on another goroutine

	dir, volumes, quarantine vfs.Dir

	direct      bool     // data files bypass the page cache
	reflink     bool     // the file system can share blocks between files
	uncached    vfs.Flag // Direct, if the file system supports it
	largeBlocks bool     // the file system allocates more than 4 KiB at a time

	space space
	queue *syncQueue

	buffers *buffers
	digests *buffers // a separate pool, so that client I/O never waits for a digest or a fill
	// A read of a logged snapshot may wait for a fill of its base, so it must not hold that fill's
	// buffer.
	loggedDigests *buffers

	syncs, recordSyncs, readErrors, trimsWritten, defragmented atomic.Uint64

	upgrading atomic.Bool // ballastFile is missing, and stays so until the resharing has ended
	ballast   turn        // held to change ballastFile
	loans     loans

	instance *instance
	failOnce sync.Once
	dead     atomic.Bool   // set after err
	err      error         // why the instance ended; written once, before dead
	failed   chan struct{} // closed after dead is set

	scratch sync.Mutex // held while a scratch file has a name

	// gate is held shared by operations on the disk, and exclusively by Close.
	gate   sync.RWMutex
	closed bool // guarded by gate
}

// newDevice returns a device whose directories are not open yet.
func newDevice(log *slog.Logger, faults *fault.Set) *device {
	return &device{
		log: log, fault: faults, spawn: func(task func()) { go task() }, failed: make(chan struct{}),
		buffers: newBuffers(), digests: newBuffers(), loggedDigests: newBuffers(),
		queue: newSyncQueue(), ballast: newTurn(), loans: loans{turn: newTurn()},
	}
}

// dataFlag returns the flag with which head.img is opened.
func (d *device) dataFlag() vfs.Flag {
	if d.direct {
		return vfs.Direct
	}
	return 0
}

// beforeClose runs do unless the disk is being closed, and makes Close wait for it. Unlike enter, it
// never waits for a Close, which may be waiting for the caller.
func (d *device) beforeClose(do func() error) error {
	if !d.gate.TryRLock() { // only Close takes the write lock
		return fmt.Errorf("disk %s: closing: %w", d.name, block.ErrShutdown)
	}
	defer d.gate.RUnlock()
	return do()
}

// Close waits for the running operations, calls closeImages, and closes the directories. Later calls
// have no effect.
func (d *device) Close(closeImages func() error) error {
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

// abortOpen closes a device whose open has failed, and returns the cause.
func (d *device) abortOpen(cause error) error {
	if d.instance != nil && errors.Is(cause, block.ErrIO) {
		cause = errors.Join(cause, d.instance.end()) // a successful retry cannot rule out data loss
	}
	d.closeDirs()
	return cause
}

// enter begins an operation on the disk; leave ends it.
func (d *device) enter() error {
	d.gate.RLock()
	if !d.closed && !d.dead.Load() {
		return nil
	}
	d.gate.RUnlock()
	if err := d.Err(); err != nil {
		return err
	}
	return fmt.Errorf("disk %s: closed: %w", d.name, block.ErrShutdown)
}

func (d *device) leave() { d.gate.RUnlock() }

func (d *device) closeDirs() {
	// d.dir holds the lock, so close it last.
	for _, dir := range []vfs.Dir{d.quarantine, d.volumes, d.dir} {
		if dir != nil {
			_ = dir.Close()
		}
	}
	if d.instance != nil {
		d.instance.close()
	}
}
