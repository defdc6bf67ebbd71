// Package atomicfile replaces and renames files so that a power cut leaves the old or the new state.
// Disks of volumes use vfs.Replace instead, which the simulator can interrupt.
package atomicfile

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Write replaces a file durably, and keeps the access of its owner and group. Only the owner can
// read a new file. A crash can leave a hidden temporary file, which a later Write removes.
func Write(path string, content []byte) error {
	removeLeftovers(path, abandonedAfter)
	f, err := os.CreateTemp(Parent(path), temporaryPrefix(path)+"*")
	if err != nil {
		return err
	}
	if err := copyAccess(f, path); err != nil {
		return errors.Join(err, f.Close(), os.Remove(f.Name()))
	}
	return Publish(f, content, path, Rename)
}

// Remove removes a file, and what interrupted calls of Write have left. No Write may be running.
func Remove(path string) error {
	removeLeftovers(path, 0)
	return os.Remove(path)
}

// abandonedAfter spares the temporary file of a concurrent Write. One that takes longer may fail.
const abandonedAfter = 10 * time.Minute

func temporaryPrefix(path string) string { return "." + filepath.Base(path) + ".gabion-tmp" }

// removeLeftovers ignores failures, since a leftover only takes space.
func removeLeftovers(path string, minAge time.Duration) {
	dir, _ := filepath.Split(path)
	entries, _ := os.ReadDir(Parent(path))
	for _, e := range entries {
		if !strings.HasPrefix(e.Name(), temporaryPrefix(path)) {
			continue
		}
		if info, err := e.Info(); err == nil && time.Since(info.ModTime()).Abs() >= minAge {
			_ = os.Remove(dir + e.Name())
		}
	}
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
	if err := syscall.Stat(path, &old); errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return &fs.PathError{Op: "stat", Path: path, Err: err}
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

// RenameNewIn is like RenameNew for two entries of dir, but leaves syncing to the caller. On a file
// system without RENAME_NOREPLACE, it replaces a file that appears just after its check.
func RenameNewIn(dir *os.Root, from, to string) error {
	f, err := dir.Open(".")
	if err != nil {
		return err
	}
	defer f.Close()
	if fd := int(f.Fd()); unix.Renameat2(fd, from, fd, to, unix.RENAME_NOREPLACE) == nil {
		return nil
	}
	if _, err := dir.Lstat(to); err == nil {
		return &fs.PathError{Op: "rename", Path: to, Err: fs.ErrExist}
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return dir.Rename(from, to)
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
