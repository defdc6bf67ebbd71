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
