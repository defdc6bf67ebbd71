package image

import (
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Failed is closed when the instance has ended; Err then says why.
func (d *Disk) Failed() <-chan struct{} { return d.device.Failed() }

// Err returns why the instance ended, or nil if it has not. The only sentinel it wraps is ErrIO.
func (d *Disk) Err() error { return d.device.Err() }

// Check ends the instance if the path no longer leads to the files that were opened: a lost mount,
// a replaced directory or unlinked files. The owner calls it every few seconds. An error that only
// prevents the check (too many open files, no memory) does not end the instance.
func (d *Disk) Check() error {
	if err := d.device.Enter(); err != nil {
		return err
	}
	defer d.device.Leave()
	err := d.compare()
	if err == nil || errors.Is(err, block.ErrUnavailable) {
		return err
	}
	return d.device.Fail(err)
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
	info, err := dir.Stat(device.DiskFile)
	if err != nil {
		return err
	}
	raw, err := vfs.ReadFile(dir, device.DiskFile, device.JSONLimit)
	if err != nil {
		return err
	}
	if info.Inode != d.inode || !slices.Equal(raw, d.raw) {
		return fmt.Errorf("%s was replaced", device.DiskFile)
	}
	for _, h := range d.histories.All() {
		if err := h.Compare(); err != nil {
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
	return i.disk.device.InDir(i.handle.Name, func(dir vfs.Dir) error {
		err := i.content.Maintain(func(p *plain.Image) error { return device.SameFile(dir, datafile.FileName, p.Data.Raw) })
		return errors.Join(err, i.index.CheckFile(dir))
	})
}
