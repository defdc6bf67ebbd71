package image

import (
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Failed is closed when the instance has ended; Err then says why.
func (d *Disk) Failed() <-chan struct{} { return d.failed }

// Err returns why the instance ended, or nil if it has not. The only sentinel it wraps is ErrIO.
func (d *Disk) Err() error {
	if !d.dead.Load() {
		return nil
	}
	return d.err
}

// neverOpens reports whether a failed open of an image or a chain is not worth repeating.
func neverOpens(err error) bool {
	return errors.Is(err, block.ErrCorrupt) || errors.Is(err, block.ErrFormat)
}

// errSync marks a failed sync, after which even ErrNoSpace means lost data.
var errSync = errors.New("sync failed")

// failUnlessFull handles a failed write or sync. A write that ran out of space only returns its
// error (each block is old or new); any other failure ends the instance.
func (d *Disk) failUnlessFull(err error) error {
	if errors.Is(err, block.ErrNoSpace) && !errors.Is(err, errSync) {
		_, _ = d.space.refresh() // the estimate was too high
		return err
	}
	return d.fail(err)
}

// failOnIOError applies failUnlessFull only to ErrIO, for operations that can also fail on a
// healthy device.
func (d *Disk) failOnIOError(err error) error {
	if errors.Is(err, block.ErrIO) {
		return d.failUnlessFull(err)
	}
	return err
}

// fail ends the instance. It removes the instance file first, so that no caller sees an error that
// a restart could forget.
func (d *Disk) fail(cause error) error {
	d.failOnce.Do(func() {
		if err := d.instance.end(); err != nil {
			d.log.Error("the instance file could not be removed; remove it before this server is restarted",
				"disk_id", d.name, "err", err)
		}
		// The cause is not wrapped: errors.Is must match ErrIO and not, for example, a sync's
		// ErrNoSpace.
		d.err = fmt.Errorf("disk %s: %w: it failed and must be reopened: %v", d.name, block.ErrIO, cause)
		d.dead.Store(true)
		close(d.failed)
		d.log.Error("disk failed; its replicas are unavailable until it is reopened", "disk_id", d.name, "err", cause)
	})
	return d.Err()
}

// noteReadError records a read error. The instance continues, but its file is removed, so that the
// next process cannot assume that no data was lost.
func (d *Disk) noteReadError(cause error) {
	if d.readErrors.Add(1) == 1 {
		d.log.Error("a read failed; after a restart this disk is treated as if the machine had rebooted", "disk_id", d.name, "err", cause)
	}
	if err := d.instance.end(); err != nil {
		d.log.Error("the instance file could not be removed; remove it before this server is restarted",
			"disk_id", d.name, "err", err)
	}
}

// Check ends the instance if the path no longer leads to the files that were opened: a lost mount,
// a replaced directory or unlinked files. The owner calls it every few seconds. An error that only
// prevents the check (too many open files, no memory) does not end the instance.
func (d *Disk) Check() error {
	if err := d.enter(); err != nil {
		return err
	}
	defer d.leave()
	err := d.compare()
	if err == nil || errors.Is(err, block.ErrUnavailable) {
		return err
	}
	return d.fail(err)
}

func (d *Disk) compare() error {
	dir, err := d.fs.OpenDir(d.path)
	if err != nil {
		return err
	}
	defer dir.Close()
	where, err := dir.Identity()
	if err != nil {
		return err
	}
	if where != d.where {
		return fmt.Errorf("%s resolves to a different directory or mount than when it was opened", d.path)
	}
	info, err := dir.Stat(diskFile)
	if err != nil {
		return err
	}
	raw, err := vfs.ReadFile(dir, diskFile, jsonLimit)
	if err != nil {
		return err
	}
	if info.Inode != d.inode || !slices.Equal(raw, d.raw) {
		return fmt.Errorf("%s was replaced", diskFile)
	}
	for _, h := range d.histories.all() {
		if err := h.compare(); err != nil {
			return err
		}
	}
	for _, h := range d.all() {
		if err := h.compare(); err != nil {
			return err
		}
	}
	return nil
}

// compare checks that an open image's file names still refer to its open files. It skips an image
// that is being opened, created or quarantined, which can take indefinitely on a hung disk.
func (h *holder) compare() error {
	if !h.mu.TryLock() {
		return nil
	}
	defer h.mu.Unlock()
	i := h.img.Load()
	if i == nil {
		return nil
	}
	return i.disk.inDir(i.name, func(dir vfs.Dir) error {
		return errors.Join(sameFile(dir, imageFile, i.img), sameFile(dir, indexFile, i.index.file))
	})
}

func sameFile(dir vfs.Dir, name string, f vfs.File) error {
	if f == nil {
		return nil
	}
	opened, err := f.Stat()
	if err != nil {
		return err
	}
	named, err := dir.Stat(name)
	if err == nil && named.Inode != opened.Inode {
		err = fmt.Errorf("%s was replaced", name)
	}
	return err
}
