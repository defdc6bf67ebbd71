package loopdisk

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"golang.org/x/sys/unix"
)

// Cut makes every access to the device fail from an offset on. The data there is kept, and 0 restores
// the whole device. The file system may have shut down by then, and need Remount.
func (d *Disk) Cut(offset int64) error {
	source, err := exec.Command("findmnt", "--noheadings", "--first-only", "--output", "SOURCE", "--mountpoint", d.Point).Output()
	if err != nil {
		return fmt.Errorf("finding the device of %s: %w", d.Point, err)
	}
	loop, err := os.Open(strings.TrimSpace(string(source)))
	if err != nil {
		return err
	}
	info, err := unix.IoctlLoopGetStatus64(int(loop.Fd()))
	if err == nil {
		info.Sizelimit = uint64(offset)
		err = unix.IoctlLoopSetStatus64(int(loop.Fd()), info)
	}
	return errors.Join(err, loop.Close())
}

// Remount mounts the disk anew. No process may be using it.
func (d *Disk) Remount() error {
	if err := d.release(); err != nil {
		return err
	}
	return d.mount()
}

// Refuse makes a directory immutable until undo is called: it takes no new entries, even from root.
func Refuse(dir string) (undo func() error, err error) {
	return guarded(`chattr +i "$0"`, `chattr -i "$0"`, dir)
}
