package nfsd

import (
	"errors"
	"fmt"
	"io"
	"os"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/namespace"
)

// blockSize limits reads and writes. The default depends on the machine's memory, but a client
// keeps what its first server has offered.
const blockSize = 1 << 20

// blockSizeSetting gives access to max_block_size, which belongs to the whole kernel. Each server
// copies it when it is created, and its namespace can no longer change it. So this is the control
// file system of another, empty namespace. Unmounting that of the host would stop the host's server.
type blockSizeSetting struct{ control int }

func openBlockSizeSetting() (s blockSizeSetting, err error) {
	err = namespace.Do("net", func() error { return unix.Unshare(unix.CLONE_NEWNET) }, func() error {
		s.control, err = mountDetached("nfsd")
		return err
	})
	return s, err
}

// during sets blockSize while create runs, restores the host's value, and closes the setting.
func (s blockSizeSetting) during(create func() error) error {
	defer unix.Close(s.control)
	var before uint64
	if err := s.access(func(f io.ReadWriter) error { _, err := fmt.Fscan(f, &before); return err }); err != nil {
		return err
	}
	if before == 0 { // no server has run yet, and the kernel does not accept this value back
		var info unix.Sysinfo_t
		if err := unix.Sysinfo(&info); err != nil {
			return err
		}
		before = defaultBlockSize(info.Totalram * uint64(info.Unit))
	}
	if err := s.set(blockSize); err != nil {
		return err
	}
	return errors.Join(create(), s.set(before))
}

// defaultBlockSize is the kernel's choice for a machine's bytes of memory. Recent kernels would go
// beyond 1 MiB.
func defaultBlockSize(memory uint64) uint64 {
	size := uint64(1 << 20)
	for size > memory/4096 && size > 8<<10 {
		size /= 2
	}
	return size
}

func (s blockSizeSetting) set(size uint64) error {
	return s.access(func(f io.ReadWriter) error { _, err := fmt.Fprintln(f, size); return err })
}

// access opens the file, which takes one request each time.
func (s blockSizeSetting) access(request func(io.ReadWriter) error) error {
	const name = "max_block_size"
	fd, err := unix.Openat(s.control, name, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("opening %s: %w", name, err)
	}
	f := os.NewFile(uintptr(fd), name)
	return errors.Join(request(f), f.Close())
}
