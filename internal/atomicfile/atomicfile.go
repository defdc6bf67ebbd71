// Package atomicfile replaces and renames files so that a power cut leaves the old or the new state.
// Disks of volumes use vfs.Replace instead, which the simulator can interrupt.
package atomicfile

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"
)

// Write replaces a file durably, and keeps the access of its owner and group. Only the owner can
// read a new file. A crash can leave a temporary file, whose name starts with a dot.
func Write(path string, content []byte) error {
	f, err := os.CreateTemp(Parent(path), "."+filepath.Base(path)+".*")
	if err != nil {
		return err
	}
	if err := copyAccess(f, path); err != nil {
		return errors.Join(err, f.Close(), os.Remove(f.Name()))
	}
	return Publish(f, content, path, Rename)
}

// Publish fills, syncs and closes a new temporary file, and lets rename move it to path. It removes
// the file after a failure.
func Publish(f *os.File, content []byte, path string, rename func(from, to string) error) error {
	_, err := f.Write(content)
	if err == nil {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err == nil {
		err = rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name())
	}
	return err
}

// copyAccess gives f the owner, the group and their permissions from the file at path, if any.
func copyAccess(f *os.File, path string) error {
	var old syscall.Stat_t
	if syscall.Stat(path, &old) != nil {
		return nil
	}
	_ = f.Chown(int(old.Uid), -1) // only root can give a file away
	if err := f.Chown(-1, int(old.Gid)); err != nil && old.Mode&0o060 != 0 {
		return err // the group would lose its access
	}
	return f.Chmod(os.FileMode(old.Mode) & 0o660)
}

// Rename renames a file within its directory, durably.
func Rename(from, to string) error {
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return SyncDir(Parent(to))
}

// RenameNew is like Rename, but fails with fs.ErrExist instead of replacing a file.
func RenameNew(from, to string) error {
	if unix.Renameat2(unix.AT_FDCWD, from, unix.AT_FDCWD, to, unix.RENAME_NOREPLACE) == nil {
		return SyncDir(Parent(to))
	}
	if _, err := os.Lstat(to); err == nil {
		return &fs.PathError{Op: "rename", Path: to, Err: fs.ErrExist}
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return Rename(from, to) // some file systems, such as NFS, lack the flag
}

// Parent is like filepath.Dir, but leaves ".." to the kernel, which follows symbolic links first.
func Parent(path string) string {
	dir, _ := filepath.Split(path)
	return cmp.Or(dir, ".")
}

// SyncDir makes the entries of a directory durable.
func SyncDir(path string) error {
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
