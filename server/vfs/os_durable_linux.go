package vfs

import (
	"errors"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// durableType is the only file system whose asynchronous O_DSYNC writes survive the cuts of
// TestPowerCutKeepsCommits in every variant. "Commits" in server/image/IO.md says how others fail.
const durableType = "xfs"

// durableFD is a second description of a file, with O_DSYNC. The kernel reports a write-back error
// once per description, so a durable write on the first one could hide an error from Datasync.
type durableFD struct {
	wanted atomic.Bool
	once   sync.Once
	ready  atomic.Bool
	fd     int
}

// PostDurable declines until the Datasync that follows its first call has opened the second
// description, because that may block. It always declines on a file system other than durableType.
func (f *osFile) PostDurable(p []byte, off int64, c block.Completion) bool {
	if !f.durable.ready.Load() {
		f.durable.wanted.Store(f.direct)
		return false
	}
	return f.writes.post(operation{opcode: iocbWrite, fd: f.durable.fd, data: p, off: off, done: c, durableIn: f})
}

// prepareDurable opens the second description, if PostDurable has asked for it. It tries only once.
func (f *osFile) prepareDurable() {
	if d := &f.durable; d.wanted.Load() {
		d.once.Do(func() {
			var fs unix.Statfs_t
			err := unix.Fstatfs(f.fd, &fs)
			if err != nil || fsTypes[uint32(fs.Type)] != durableType {
				return
			}
			d.fd, err = f.reopen(unix.O_WRONLY | unix.O_DIRECT | unix.O_DSYNC)
			d.ready.Store(err == nil)
		})
	}
}

func (d *durableFD) close() {
	if d.ready.Load() {
		_ = unix.Close(d.fd) // closing the first description reports the same errors
	}
}

// durableFailure returns the result of a durable write that has ended with errno. The errors that
// lose nothing leave it to the caller to repeat the write.
func (f *osFile) durableFailure(errno syscall.Errno) error {
	err := wrapSync("durable write", f.name, errno)
	if errno == unix.EINTR || errors.Is(err, ErrWouldBlock) || errors.Is(err, block.ErrNoSpace) {
		return ErrWouldBlock
	}
	return err
}
