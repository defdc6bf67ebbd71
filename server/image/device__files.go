package image

import (
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The files and directories of a disk; DESIGN.md has the table.
const (
	diskFile      = "gabion.json"
	volumesDir    = "volumes"
	quarantineDir = "quarantine"
	unfinished    = ".new-" // name prefix of an image that is being created
	probeFile     = ".probe"
	reasonFile    = "reason.json"
)

// inDir calls use with an image's directory.
func (d *device) inDir(image string, use func(vfs.Dir) error) error {
	dir, err := d.volumes.OpenDir(image)
	if err != nil {
		return err
	}
	defer dir.Close()
	return use(dir)
}

// openFile opens a file in an image's directory.
func (d *device) openFile(image, name string, flag vfs.Flag) (vfs.File, error) {
	dir, err := d.volumes.OpenDir(image)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	return dir.Open(name, flag)
}

func (d *device) inspect(image string, read func(vfs.Dir) error) error {
	if err := d.enter(); err != nil {
		return err
	}
	defer d.leave()
	return d.inDir(image, read)
}

// subdirectory opens a directory. If create is set, it first makes sure that it exists durably.
func (d *device) subdirectory(parent vfs.Dir, name string, create bool) (vfs.Dir, error) {
	if create {
		if err := parent.Mkdir(name); err != nil && !errors.Is(err, block.ErrExists) {
			return nil, err
		}
		if err := parent.Sync(); err != nil {
			return nil, d.fail(err)
		}
	}
	return parent.OpenDir(name)
}

// OpenScratch returns an empty file on the disk that has no name. The caller must close it.
func (d *device) OpenScratch() (vfs.File, error) {
	if err := d.enter(); err != nil {
		return nil, err
	}
	defer d.leave()
	d.scratch.Lock()
	defer d.scratch.Unlock()
	f, err := d.dir.Open(probeFile, vfs.Create) // after a crash, Open removes it
	if err != nil {
		return nil, err
	}
	if err := d.dir.Unlink(probeFile); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

func writeAll(f vfs.File, p []byte) error {
	_, err := f.WriteAt(p, 0)
	return err
}

func writeNew(dir vfs.Dir, name string, write func(vfs.File) error) error {
	f, err := dir.Open(name, vfs.Create|vfs.Exclusive)
	if err != nil {
		return err
	}
	err = write(f)
	if err == nil {
		err = f.Sync()
	}
	return errors.Join(err, f.Close())
}

// readUpTo reads p and pads it with zeros beyond the end of the file, where a truncated head.idx
// has no records.
func readUpTo(f vfs.File, p []byte, off int64) error {
	n, err := f.ReadAt(p, off)
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	clear(p[n:])
	return nil
}

// closeAll closes those of the files that were opened.
func closeAll(files ...vfs.File) {
	for _, f := range files {
		if f != nil {
			_ = f.Close()
		}
	}
}

// removeDir deletes a flat directory and its files, durably.
func removeDir(parent vfs.Dir, name string) error {
	dir, err := parent.OpenDir(name)
	if err != nil {
		return err
	}
	defer dir.Close()
	files, err := dir.ReadDir()
	if err != nil {
		return err
	}
	for _, f := range files {
		if err := dir.Unlink(f.Name); err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	if err := parent.Rmdir(name); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	return parent.Sync()
}

// sameFile returns an error unless a name refers to an open file.
func sameFile(dir vfs.Dir, name string, f vfs.File) error {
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
