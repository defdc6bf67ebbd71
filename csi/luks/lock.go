package luks

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// lockVolume excludes other processes from a volume's header until release. If this process dies,
// the lock lasts until the tools that inherited the file have exited too.
func lockVolume(dir string, id block.VolumeID) (f *os.File, release func(), err error) {
	f, err = os.OpenFile(filepath.Join(dir, "luks.lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, nil, fmt.Errorf("%w: --state: %w", block.ErrUnavailable, err)
	}
	offset := int64(binary.BigEndian.Uint64(id.UUID[8:]) >> 2) // one random byte of the file per volume
	set := func(kind int16) error {
		return unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: kind, Start: offset, Len: 1})
	}
	if err := set(unix.F_WRLCK); err != nil {
		_ = f.Close()
		if errors.Is(err, unix.EAGAIN) {
			return nil, nil, fmt.Errorf("%w: another process is still unlocking it: retry later", block.ErrUnavailable)
		}
		return nil, nil, fmt.Errorf("%w: locking %s: %w", block.ErrUnavailable, f.Name(), err)
	}
	// Closing alone would leave the lock with any child that is between fork and exec.
	return f, func() { _, _ = set(unix.F_UNLCK), f.Close() }, nil
}
