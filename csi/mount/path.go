package mount

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// MakeDir creates a directory in an existing parent. made is false if the directory already exists.
// Any other kind of file at path yields ErrPrecondition.
func (l *Linux) MakeDir(path string) (made bool, err error) {
	existing, err := afterMake(path, os.Mkdir(path, 0o750))
	if existing != nil && !existing.IsDir() {
		return false, fmt.Errorf("%w: %s is %s, not a directory: remove it", block.ErrPrecondition, path, kind(existing))
	}
	return existing == nil && err == nil, err
}

// MakeFile creates an empty file in an existing parent. made is false if one already exists.
// Anything else at path, including a non-empty file, yields ErrPrecondition.
func (l *Linux) MakeFile(path string) (made bool, err error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_WRONLY|unix.O_CLOEXEC, 0o640)
	if err == nil {
		err = f.Close()
	}
	existing, err := afterMake(path, err)
	if existing != nil && (!existing.Mode().IsRegular() || existing.Size() != 0) {
		return false, fmt.Errorf("%w: %s is %s: remove it", block.ErrPrecondition, path, kind(existing))
	}
	return existing == nil && err == nil, err
}

// afterMake translates the result of creating path. If a file was there already, it returns that.
func afterMake(path string, err error) (existing fs.FileInfo, _ error) {
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w: %s: its parent directory is missing", block.ErrPrecondition, path)
	}
	if errors.Is(err, fs.ErrExist) {
		existing, err = os.Lstat(path)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", block.ErrIO, path, err)
	}
	return existing, nil
}

func kind(info fs.FileInfo) string {
	switch mode := info.Mode(); {
	case mode.IsDir():
		return "a directory"
	case mode.IsRegular():
		return "a non-empty file"
	case mode&fs.ModeSymlink != 0:
		return "a symbolic link"
	case mode&fs.ModeDevice != 0:
		return "a device node"
	}
	return "neither a file nor a directory"
}

// Remove removes an empty directory, empty file, link or device node, if it exists. A non-empty
// file or directory is kept and yields ErrPrecondition.
func (l *Linux) Remove(path string) error {
	_, err := removeCall().Run(path)
	return err
}

func removePath(path string) error {
	info, err := os.Lstat(path)
	if err == nil && info.Mode().IsRegular() && info.Size() != 0 {
		return fmt.Errorf("%w: %s has content and is not mounted, so it was not removed", block.ErrPrecondition, path)
	}
	if err == nil {
		err = os.Remove(path)
	}
	switch {
	case err == nil, errors.Is(err, fs.ErrNotExist), errors.Is(err, unix.ENOTDIR):
		return nil
	case errors.Is(err, unix.ENOTEMPTY):
		return fmt.Errorf("%w: %s is not mounted and not empty, so it was not removed", block.ErrPrecondition, path)
	case errors.Is(err, unix.EBUSY):
		return fmt.Errorf("%w: %s is mounted", block.ErrInUse, path)
	}
	return fmt.Errorf("%w: %s: %w", block.ErrIO, path, err)
}
