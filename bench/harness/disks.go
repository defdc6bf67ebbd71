package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// disks are the disks of one peer.
type disks struct {
	storage *storage
	dir     string // the peer's
	paths   []string
}

// New implements peer.Disks.
func (d *disks) New(ctx context.Context) (path string, err error) {
	path = filepath.Join(d.dir, fmt.Sprint("disk", len(d.paths)+1))
	switch {
	case d.storage.sparse():
		err = d.storage.mount(ctx, path, 0, d.storage.flushTime)
	case d.storage.sharedSize > 0:
		if path, err = d.storage.sharedDisk(ctx, len(d.paths)); err == nil {
			path, err = os.MkdirTemp(path, "")
		}
	default:
		err = os.MkdirAll(path, 0o700)
	}
	if err != nil {
		return "", err
	}
	d.paths = append(d.paths, path)
	return path, nil
}

// trim returns the memory of deleted files.
func (d *disks) trim(ctx context.Context) error {
	if !d.storage.sparse() {
		return nil
	}
	for _, path := range d.paths {
		// XFS frees the blocks of deleted files in the background. Freezing waits for that.
		err := peer.Run(context.WithoutCancel(ctx), "fsfreeze", "--freeze", path)
		if err == nil {
			err = peer.Run(context.WithoutCancel(ctx), "fsfreeze", "--unfreeze", path)
		}
		if err := errors.Join(err, peer.Run(ctx, "fstrim", path)); err != nil {
			return err
		}
	}
	return nil
}

// fileSystems returns a path on each file system of the disks. Directories share one.
func (d *disks) fileSystems() []string {
	if d.storage.inMemory || d.storage.sharedSize > 0 {
		return d.paths
	}
	return d.paths[:min(1, len(d.paths))]
}

// used returns the bytes in use on the file systems of the disks.
func (d *disks) used() (total int64, err error) {
	for _, path := range d.fileSystems() {
		var fs unix.Statfs_t
		if err := unix.Statfs(path, &fs); err != nil {
			return 0, err
		}
		total += int64(fs.Blocks-fs.Bfree) * fs.Bsize
	}
	return total, nil
}

// devices returns the devices of the disks' file systems.
func (d *disks) devices() (numbers devices) {
	for _, path := range d.fileSystems() {
		var dir unix.Stat_t
		if unix.Stat(path, &dir) == nil {
			numbers = append(numbers, dir.Dev)
		}
	}
	return numbers
}

func (d *disks) release() (err error) {
	for _, path := range d.paths {
		if d.storage.sparse() {
			err = errors.Join(err, d.storage.unmount(path))
		}
		err = errors.Join(err, os.RemoveAll(path))
	}
	d.paths = nil
	return err
}
