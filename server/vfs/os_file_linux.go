package vfs

import (
	"errors"
	"io"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// osFile makes system calls directly. os.File has no non-blocking variants, and its poller
// bookkeeping is a large part of the cost of a cached 4 KiB read.
type osFile struct {
	fd            int
	name          string
	inode         *inodeLocks
	direct        bool // RWF_NOWAIT does not keep direct I/O from waiting for the device
	pread, pwrite transfer
	// A direct file has separate queues, so that reads do not wait for writes.
	reads, writes *queue
	durable       durableFD
	// The kernel refused RWF_NOWAIT on this file once, so it always will.
	noTry atomic.Bool
}

func (f *osFile) ReadAt(p []byte, off int64) (int, error) {
	done := 0
	for done < len(p) {
		n, err := f.pread(f.fd, p[done:], off+int64(done))
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			return done, wrap("read", f.name, err)
		}
		if n == 0 {
			return done, io.EOF
		}
		done += n
		if f.direct && done < len(p) && done%DirectAlign != 0 {
			return done, io.EOF // a direct read ends unaligned only at the end of the file
		}
	}
	return done, nil
}

func (f *osFile) WriteAt(p []byte, off int64) (n int, err error) {
	if !f.direct || len(p) <= maxPooled {
		return f.writeAll(p, off)
	}
	// On ext4, a direct write to a hole keeps the inode locked until the device has finished.
	err = f.exclusively(func() (err error) {
		n, err = f.writeAll(p, off)
		return err
	})
	return n, err
}

func (f *osFile) writeAll(p []byte, off int64) (int, error) {
	done := 0
	for done < len(p) {
		n, err := f.pwrite(f.fd, p[done:], off+int64(done))
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err == nil && n == 0 {
			err = io.ErrShortWrite
		}
		if err != nil {
			return done, wrap("write", f.name, err)
		}
		done += n
	}
	return done, nil
}

func (f *osFile) PostRead(p []byte, off int64, c block.Completion) bool {
	return f.direct && f.reads.post(operation{opcode: iocbRead, fd: f.fd, data: p, off: off, done: c})
}

func (f *osFile) PostWrite(p []byte, off int64, c block.Completion) bool {
	return f.direct && f.writes.post(operation{opcode: iocbWrite, fd: f.fd, data: p, off: off, done: c})
}

func (f *osFile) Submit(wait bool) {
	if f.direct {
		f.reads.begin(wait)
		f.writes.begin(wait)
	}
}

// TryReadAt must notify Go's scheduler of the call, because RWF_NOWAIT does not always hold: from
// Linux 6.12, a read waits for room in the device's queue to start read-ahead. A blocked raw system
// call would stall the whole process.
func (f *osFile) TryReadAt(p []byte, off int64) (int, error) {
	if f.direct || f.noTry.Load() {
		return 0, block.ErrUnsupported
	}
	if len(p) == 0 {
		return 0, nil
	}
	iov := unix.Iovec{Base: &p[0]}
	iov.SetLen(len(p))
	n, _, errno := unix.Syscall6(unix.SYS_PREADV2, uintptr(f.fd), uintptr(unsafe.Pointer(&iov)), 1, uintptr(off), 0, unix.RWF_NOWAIT)
	runtime.KeepAlive(p)
	switch errno {
	case 0:
		return int(n), nil
	case unix.EAGAIN, unix.EINTR:
		return 0, ErrWouldBlock
	case unix.EOPNOTSUPP, unix.ENOSYS, unix.EINVAL:
		f.noTry.Store(true)
		return 0, block.ErrUnsupported
	}
	return 0, wrap("read", f.name, errno)
}

func (f *osFile) Datasync() error {
	f.prepareDurable()
	return wrapSync("datasync", f.name, flush(unix.SYS_FDATASYNC, f.fd))
}

func (f *osFile) Sync() error {
	return wrapSync("sync", f.name, flush(unix.SYS_FSYNC, f.fd))
}

func (f *osFile) PunchHole(off, length int64) error {
	return wrap("punch", f.name, f.fallocate(unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, off, length))
}

func (f *osFile) ZeroRange(off, length int64) error {
	return wrap("zero", f.name, f.fallocate(unix.FALLOC_FL_ZERO_RANGE|unix.FALLOC_FL_KEEP_SIZE, off, length))
}

func (f *osFile) fallocate(mode uint32, off, length int64) error {
	return f.exclusively(func() error { return unix.Fallocate(f.fd, mode, off, length) })
}

func (f *osFile) Truncate(size int64) error {
	return wrap("truncate", f.name, f.exclusively(func() error { return unix.Ftruncate(f.fd, size) }))
}

func (f *osFile) Allocate(off, length int64) error {
	return wrap("allocate", f.name, f.fallocate(unix.FALLOC_FL_KEEP_SIZE, off, length))
}

func (f *osFile) WriteOut(off, length int64) error {
	if err := f.writeBack(off, length); err != nil {
		return wrap("write out", f.name, err)
	}
	_ = unix.Fadvise(f.fd, off, length, unix.FADV_DONTNEED) // the pages only take memory
	return nil
}

func (f *osFile) StartRead(off, length int64) {
	_ = unix.Fadvise(f.fd, off, length, unix.FADV_WILLNEED) // the later read reports errors
}

// StartWriteBack passes no WAIT flag, so the call does not consume the file's write-back error.
func (f *osFile) StartWriteBack(off, length int64) {
	if !f.direct {
		_ = unix.SyncFileRange(f.fd, off, length, unix.SYNC_FILE_RANGE_WRITE)
	}
}

func (f *osFile) Evict() error {
	return wrap("evict", f.name, retry(func() error { return unix.Fadvise(f.fd, 0, 0, unix.FADV_DONTNEED) }))
}

func (f *osFile) SeekData(off int64) (int64, error) { return f.seek(off, unix.SEEK_DATA) }
func (f *osFile) SeekHole(off int64) (int64, error) { return f.seek(off, unix.SEEK_HOLE) }

func (f *osFile) seek(off int64, whence int) (int64, error) {
	n, err := unix.Seek(f.fd, off, whence)
	if errors.Is(err, unix.ENXIO) {
		return 0, io.EOF
	}
	return n, wrap("seek", f.name, err)
}

// CloneRange writes back dirty pages before the reflink. Otherwise the kernel would do so while
// blocking all I/O on both files.
func (f *osFile) CloneRange(src File, srcOff, off, length int64) error {
	s, ok := src.(*osFile)
	if !ok {
		return &OpError{Op: "clone", Name: f.name, Kind: block.ErrUnsupported}
	}
	if srcOff < 0 || off < 0 || length <= 0 { // to the kernel, length 0 means the rest of the file
		return &OpError{Op: "clone", Name: f.name, Kind: block.ErrInvalid}
	}
	if err := s.writeBack(srcOff, length); err != nil {
		return wrap("clone", f.name, err)
	}
	r := unix.FileCloneRange{Src_fd: int64(s.fd), Src_offset: uint64(srcOff), Src_length: uint64(length), Dest_offset: uint64(off)}
	return wrap("clone", f.name, f.exclusivelyWith(s, func() error { return unix.IoctlFileCloneRange(f.fd, &r) }))
}

// writeBack writes back a range and waits for it. The kernel reports a write-back error once per
// open file description, and Datasync must see that error, so writeBack opens its own.
func (f *osFile) writeBack(off, length int64) error {
	fd, err := f.reopen(unix.O_RDONLY)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	return unix.SyncFileRange(fd, off, length, unix.SYNC_FILE_RANGE_WAIT_BEFORE|unix.SYNC_FILE_RANGE_WRITE|unix.SYNC_FILE_RANGE_WAIT_AFTER)
}

// reopen returns a new open file description of the file.
func (f *osFile) reopen(flags int) (fd int, err error) {
	return unix.Open("/proc/self/fd/"+strconv.Itoa(f.fd), flags|unix.O_CLOEXEC, 0)
}

func (f *osFile) Stat() (Info, error) {
	var st unix.Stat_t
	if err := unix.Fstat(f.fd, &st); err != nil {
		return Info{}, wrap("stat", f.name, err)
	}
	return info(&st), nil
}

func (f *osFile) Close() error {
	f.inode.release()
	f.durable.close()
	return wrap("close", f.name, unix.Close(f.fd))
}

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
