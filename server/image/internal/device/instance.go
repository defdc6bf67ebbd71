package device

import (
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// instance manages the instance file in the server's state directory. The file proves to a later
// process in the same boot that no write was lost. It is removed on the first error, and is valid
// only for the same mount.
type instance struct {
	fs   vfs.FS
	path string  // empty: there is no file, and every open is a new instance
	dir  vfs.Dir // of path; nil if it could not be opened in time
	uuid block.UUID
	// cacheUntrusted means that an instance ended during this boot, possibly after a failed sync,
	// so the page cache may hold data that the device lacks.
	cacheUntrusted bool
	once           sync.Once
	removal        chan error  // receives the result of the removal; nil before end
	removed        atomic.Bool // the removal has returned
}

type instanceJSON struct {
	Type      string       `json:"type"`
	Format    int          `json:"format"`
	Disk      block.DiskID `json:"disk"`
	Boot      block.UUID   `json:"boot"`
	Mount     string       `json:"mount"`
	Device    uint64       `json:"device"`
	Directory uint64       `json:"directory"`
	Instance  block.UUID   `json:"instance"`
	// Kept until the next boot: an image may be opened for the first time only by a later process.
	Doubted bool `json:"doubted,omitempty"`
}

const instanceType = "gabion-instance"

// The state directory must not take a disk down with it, so the waits for it are bounded.
const (
	recordLimit = 5 * time.Second
	removeLimit = 2 * time.Second
)

// openInstance continues the previous instance if no write can have been lost since. Otherwise it
// starts a new one. If the state directory is full or hangs, the new instance has a UUID that no
// file holds, so the next process cannot continue it.
//
// ended means that the previous instance ended in this process. Its file is then invalid, but may
// still exist if removing it failed.
func openInstance(fs vfs.FS, path string, disk block.DiskID, boot block.UUID, where vfs.Identity, ended bool) (*instance, error) {
	unrecorded := &instance{fs: fs, path: path, uuid: block.NewUUID(), cacheUntrusted: true}
	if path == "" {
		return unrecorded, nil
	}
	now := instanceJSON{
		Type: instanceType, Format: JSONFormat, Disk: disk, Boot: boot,
		Mount: where.Mount, Device: where.Device, Directory: where.Inode,
	}
	i := &instance{fs: fs, path: path}
	var err error
	finished := CallWithin(recordLimit, func() { err = i.record(now, ended) }, func() {
		_ = i.remove()
		i.close()
	})
	switch {
	case !finished:
	case err == nil:
		return i, nil
	case i.dir == nil:
		return nil, fmt.Errorf("disk %s: instance file in --data %s: %w", disk, filepath.Dir(path), err)
	default:
		unrecorded.dir = i.dir
		_ = unrecorded.end() // an earlier file may remain; the server reports the directory's problem
	}
	return unrecorded, nil
}

// record adopts the instance of the file if it continues, or durably replaces it.
func (i *instance) record(now instanceJSON, ended bool) error {
	dir, err := i.fs.OpenDir(filepath.Dir(i.path))
	if err != nil {
		return err
	}
	i.dir = dir
	before, ok := i.read()
	if ok && !ended {
		now.Instance, now.Doubted = before.Instance, before.Doubted
		if before == now && !now.Instance.IsZero() {
			i.uuid, i.cacheUntrusted = now.Instance, now.Doubted
			return nil
		}
	}
	now.Instance, now.Doubted = block.NewUUID(), !ok || before.Boot == now.Boot
	i.uuid, i.cacheUntrusted = now.Instance, now.Doubted
	return vfs.Replace(dir, filepath.Base(i.path), EncodeJSON(now))
}

// read returns false if the file is missing or damaged, in which case continuity is not proven.
func (i *instance) read() (j instanceJSON, ok bool) {
	p, err := vfs.ReadFile(i.dir, filepath.Base(i.path), JSONLimit)
	if err != nil || DecodeJSON(p, instanceType, &j) != nil {
		return instanceJSON{}, false
	}
	return j, true
}

// end durably removes the instance file, once. Concurrent callers wait for the removal. A removal
// that hangs is abandoned: the process cannot exit, and so be replaced, before its system call
// ends.
func (i *instance) end() (err error) {
	i.once.Do(func() {
		if i.path == "" {
			return
		}
		i.removal = make(chan error, 1)
		go func() {
			err := i.remove()
			i.removed.Store(true)
			i.removal <- err
		}()
		select {
		case err = <-i.removal:
		case <-time.After(removeLimit):
			err = fmt.Errorf("%w: the directory is not responding", block.ErrUnavailable)
		}
		if err != nil {
			err = fmt.Errorf("--data %s: %w", filepath.Dir(i.path), err)
		}
	})
	return err
}

func (i *instance) remove() (err error) {
	dir := i.dir
	if dir == nil {
		if dir, err = i.fs.OpenDir(filepath.Dir(i.path)); err != nil {
			return err
		}
		defer dir.Close()
	}
	return errors.Join(Unless(dir.Unlink(filepath.Base(i.path)), block.ErrNotFound), dir.Sync())
}

// close releases the directory, after a removal that still uses it.
func (i *instance) close() {
	i.once.Do(func() {}) // orders the read of removal
	if i.dir == nil {
		return
	}
	if i.removal == nil || i.removed.Load() {
		_ = i.dir.Close()
		return
	}
	go func() {
		<-i.removal
		_ = i.dir.Close()
	}()
}

// OpenInstance continues the previous instance or starts a new one; see openInstance.
func (d *Device) OpenInstance(fs vfs.FS, path string, boot block.UUID, where vfs.Identity, ended bool) (err error) {
	d.instance, err = openInstance(fs, path, d.ID, boot, where, ended)
	return err
}

// InstanceID identifies the open instance.
func (d *Device) InstanceID() block.UUID { return d.instance.uuid }

// CacheUntrusted reports whether the page cache may hold data that the device lacks.
func (d *Device) CacheUntrusted() bool { return d.instance.cacheUntrusted }

// Failed is closed when the instance has ended; Err then says why.
func (d *Device) Failed() <-chan struct{} { return d.failed }

// Err returns why the instance ended, or nil if it has not. The only sentinel it wraps is ErrIO.
func (d *Device) Err() error {
	if !d.dead.Load() {
		return nil
	}
	return d.err
}

// ErrSync marks a failed sync, after which even ErrNoSpace means lost data.
var ErrSync = errors.New("sync failed")

// FailUnlessFull handles a failed write or sync. A write that ran out of space only returns its
// error (each block is old or new); any other failure ends the instance.
func (d *Device) FailUnlessFull(err error) error {
	if errors.Is(err, block.ErrNoSpace) && !errors.Is(err, ErrSync) {
		_, _ = d.Space.Refresh() // the estimate was too high
		return err
	}
	return d.Fail(err)
}

// FailOnIOError applies FailUnlessFull only to ErrIO, for operations that can also fail on a
// healthy device.
func (d *Device) FailOnIOError(err error) error {
	if errors.Is(err, block.ErrIO) {
		return d.FailUnlessFull(err)
	}
	return err
}

// Fail ends the instance. It removes the instance file first, so that no caller sees an error that
// a restart could forget.
func (d *Device) Fail(cause error) error {
	d.failOnce.Do(func() {
		d.abandonShadow()
		d.endInstance()
		// The cause is not wrapped: errors.Is must match ErrIO and not, for example, a sync's
		// ErrNoSpace.
		d.err = fmt.Errorf("disk %s: %w: it failed and must be reopened: %v", d.Name, block.ErrIO, cause)
		d.dead.Store(true)
		close(d.failed)
		d.Log.Error("disk failed; its replicas are unavailable until it is reopened", "disk_id", d.Name, "err", cause)
	})
	return d.Err()
}

// NoteReadError records a read error. The instance continues, but its file is removed, so that the
// next process cannot assume that no data was lost.
func (d *Device) NoteReadError(cause error) {
	if d.ReadErrors.Add(1) == 1 {
		d.Log.Error("a read failed; after a restart this disk is treated as if the machine had rebooted", "disk_id", d.Name, "err", cause)
	}
	d.endInstance()
}

func (d *Device) endInstance() {
	if err := d.instance.end(); err != nil {
		d.Log.Error("the instance file could not be removed; remove it before this server is restarted",
			"disk_id", d.Name, "err", err)
	}
}

// ProbeDevice returns an error if the device cannot read gabion.json into the aligned buffer p.
func (d *Device) ProbeDevice(p []byte) error {
	f, err := d.Dir.Open(DiskFile, vfs.ReadOnly|vfs.Direct)
	if err != nil {
		return OnlyIO(err)
	}
	defer f.Close()
	_, err = f.ReadAt(p, 0)
	return OnlyIO(err)
}

// NeverOpens reports whether a failed open of an image or a chain is not worth repeating.
func NeverOpens(err error) bool {
	return errors.Is(err, block.ErrCorrupt) || errors.Is(err, block.ErrFormat)
}

// MissingIsCorrupt maps ErrNotFound to ErrCorrupt. An image directory is created atomically, so a
// missing file means damage.
func MissingIsCorrupt(err error) error {
	if errors.Is(err, block.ErrNotFound) {
		return fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	return err
}

// Unless drops an error that matches a tolerated one.
func Unless(err, tolerated error) error {
	if errors.Is(err, tolerated) {
		return nil
	}
	return err
}

// Postponed turns a lack of descriptors or memory into ErrNoSpace, which loses nothing: the stale
// bits stay set, and the next checkpoint tries again.
func Postponed(err error) error {
	if errors.Is(err, block.ErrUnavailable) {
		return fmt.Errorf("%w: %v", block.ErrNoSpace, err)
	}
	return err
}

// OnlyIO drops the errors of optional work, except those that concern the whole disk.
func OnlyIO(err error) error {
	if errors.Is(err, block.ErrIO) {
		return err
	}
	return nil
}

// SyncFailed ends the instance after a failed sync.
func (d *Device) SyncFailed(err error) error { return d.Fail(fmt.Errorf("%w: %w", ErrSync, err)) }
