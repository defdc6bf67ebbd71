package loopdisk

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/gabion-storage/gabion/internal/testkit/mountns"
)

// onXFS is set once the temporary directory is on a private XFS, so child processes reuse it.
const onXFS = "GABION_TEST_ON_XFS"

// Medium is where a file system's image is stored.
type Medium int

const (
	// OnDisk stores the image in the host's temporary directory.
	OnDisk Medium = iota
	// InMemory stores the image in a tmpfs, so that a busy host disk cannot delay a request.
	InMemory
)

// MainOnXFS is mountns.Main with the tests' temporary directories on a private XFS, which disappears
// however the tests end. Without permission to mount, the tests run without it.
func MainOnXFS(medium Medium, tests func() int) {
	mountns.Main(func() int {
		if !mountns.Private() || os.Getenv(onXFS) != "" {
			return tests() // no permission to mount, or a child process of such a test
		}
		dir, err := os.MkdirTemp("", "gabion-xfs-")
		if err == nil {
			defer detachAndRemove(dir)
			err = errors.Join(coverWithXFS(dir, medium), os.Setenv("TMPDIR", dir), os.Setenv(onXFS, "1"))
		}
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 1
		}
		return tests()
	})
}

// coverWithXFS mounts a large, sparse XFS on an empty directory.
func coverWithXFS(dir string, medium Medium) error {
	const size = 64 << 30
	var options []string
	if medium == InMemory {
		if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, "mode=700"); err != nil {
			return fmt.Errorf("mounting a tmpfs on %s: %w", dir, err)
		}
		options = []string{"discard"} // deleted files release their memory
	}
	covered, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	const name = "xfs.img"
	image := filepath.Join(dir, name)
	if err = format(image, "xfs", size, "-m", "reflink=1"); err == nil {
		err = mountImage(image, dir, options...)
	}
	return errors.Join(err, covered.Remove(name), covered.Close()) // the mount keeps the unlinked image alive
}

// detachAndRemove removes a mount point, even if its file systems are still in use.
func detachAndRemove(point string) {
	for syscall.Unmount(point, syscall.MNT_DETACH) == nil {
	}
	_ = os.Remove(point)
}
