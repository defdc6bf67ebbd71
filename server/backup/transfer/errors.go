package transfer

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// fileError adds the sentinel to an error of package os, which names the file. It keeps nil.
func fileError(err error) error {
	sentinel := block.ErrIO
	switch {
	case err == nil:
		return nil
	case errors.Is(err, unix.EBUSY):
		return fmt.Errorf("%w: %w: unmount the device first", block.ErrInUse, err)
	case errors.Is(err, fs.ErrNotExist):
		sentinel = block.ErrNotFound
	case errors.Is(err, fs.ErrExist):
		sentinel = block.ErrExists
	case errors.Is(err, fs.ErrPermission):
		sentinel = block.ErrPermission
	case errors.Is(err, unix.EROFS):
		sentinel = block.ErrReadOnly
	case errors.Is(err, unix.ENOSPC), errors.Is(err, unix.EDQUOT):
		sentinel = block.ErrNoSpace
	case errors.Is(err, unix.EFBIG):
		sentinel = block.ErrTooLarge
	}
	return fmt.Errorf("%w: %w", sentinel, err)
}

// permanent reports whether a load would fail again, whatever an operator repairs meanwhile. A
// missing repository or a refused credential is not permanent: a share may be
// unmounted, or a key be replaced.
func permanent(err error) bool {
	return slices.ContainsFunc([]error{block.ErrCorrupt, block.ErrInvalid, block.ErrFormat, errNoBackup}, func(e error) bool { return errors.Is(err, e) })
}

// errNoBackup reports that a repository that could be opened lacks a backup.
var errNoBackup = fmt.Errorf("%w: no such backup", block.ErrNotFound)
