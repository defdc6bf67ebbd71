package kernel

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
)

// While a write to a queue attribute waits for the requests in flight, the kernel blocks reads of
// all attributes of that queue. If Node waited too, the device could never be reconnected. So
// a change holds a file lock on the only such attribute that Node reads, and Node skips it then.
const blockSizeAttribute = "queue/logical_block_size"

const timerAttribute = "queue/io_timeout" // milliseconds

// attributeChange names a device by its directory in sysfs.
type attributeChange struct {
	Dir, Backend, Name string
	Value              int64
}

// attributeCall runs in a daemon's worker process. Some kernels freeze the queue for the write, and a
// process that waits for a frozen queue cannot be killed.
func attributeCall() child.Call[attributeChange, struct{}] {
	return child.Call[attributeChange, struct{}]{
		Name:      "set a queue's attribute",
		Sentinels: []error{block.ErrUnavailable, block.ErrNotFound, block.ErrPrecondition, block.ErrInUse},
		Func: func(_ context.Context, c attributeChange) (struct{}, error) {
			d := &sysDir{path: c.Dir}
			lock, err := d.lockQueue(unix.LOCK_EX)
			if err != nil {
				return struct{}{}, err
			}
			defer func() { _ = lock.Close() }()
			return struct{}{}, d.set(c.Backend, c.Name, c.Value)
		},
	}
}

func init() { attributeCall().Register() }

// SetAttribute writes a number to an attribute of the device with this backend. It may wait until the
// requests in flight are answered.
func (l *Linux) SetAttribute(index int, backend, name string, value int64) error {
	if _, err := attributeCall().RunContext(context.Background(), attributeChange{l.device(index).path, backend, name, value}); err != nil {
		return fmt.Errorf("nbd%d: setting %s: %w", index, name, err)
	}
	return nil
}

// SetTimer implements Kernel.
func (l *Linux) SetTimer(index int, backend string) error {
	return l.SetAttribute(index, backend, timerAttribute, requestTimer.Milliseconds())
}

// LacksTimer implements Kernel.
func (l *Linux) LacksTimer(index int) bool {
	d := l.device(index)
	lock, err := d.lockQueue(unix.LOCK_SH | unix.LOCK_NB)
	if err != nil {
		return false
	}
	defer func() { _ = lock.Close() }()
	timer := d.number(timerAttribute)
	return timer > 0 && timer != requestTimer.Milliseconds()
}

// lockQueue takes the lock on blockSizeAttribute, until the file is closed.
func (d *sysDir) lockQueue(how int) (*os.File, error) {
	lock, err := os.Open(filepath.Join(d.path, blockSizeAttribute))
	if err != nil {
		return nil, refused(err)
	}
	if err := unix.Flock(int(lock.Fd()), how); err != nil {
		_ = lock.Close()
		return nil, refused(err)
	}
	return lock, nil
}

// set writes an attribute unless it has that value. It checks the backend after opening the file,
// which belongs to one device even if its index is reused.
func (d *sysDir) set(backend, name string, value int64) error {
	if d.number(name) == value {
		return nil
	}
	f, err := os.OpenFile(filepath.Join(d.path, name), os.O_WRONLY, 0)
	if err != nil {
		return refused(err)
	}
	defer func() { _ = f.Close() }()
	if d.text("backend") != backend {
		return fmt.Errorf("%w: the device is gone", block.ErrNotFound)
	}
	_, err = fmt.Fprintln(f, value)
	return refused(err)
}

// blockSize returns the device's block size, or 0 while its queue is being changed.
func (d *sysDir) blockSize() int64 {
	fd, err := unix.Open(filepath.Join(d.path, blockSizeAttribute), unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		d.fail(err)
		return 0
	}
	defer func() { _ = unix.Close(fd) }()
	if errors.Is(unix.Flock(fd, unix.LOCK_SH|unix.LOCK_NB), unix.EWOULDBLOCK) {
		return 0
	}
	var text [16]byte
	n, err := unix.Read(fd, text[:])
	d.fail(err)
	size, _ := strconv.ParseInt(strings.TrimSpace(string(text[:max(n, 0)])), 10, 64)
	return size
}
