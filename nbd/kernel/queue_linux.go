package kernel

import (
	"cmp"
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

const (
	discardAttribute = "queue/discard_max_bytes"
	discardBytes     = 32 << 20
	maxDepth         = 128 // the driver's tags per queue
)

var _ QueueSetter = (*Linux)(nil)

// queueChange is the task of a child process.
type queueChange struct {
	Dir      string // the device's directory in sysfs
	Backend  string
	Queue    Queue
	Discards bool // limit discards, and ignore Queue
}

// queueChildren describes the child processes that change queues. A process that waits for a frozen
// queue cannot be killed, and the plugin's successor must be able to reconnect the device.
func queueChildren() child.Kind[queueChange, struct{}] {
	return child.Kind[queueChange, struct{}]{Name: "gabion-queue", Isolated: true, Sentinels: []error{
		block.ErrUnavailable, block.ErrNotFound, block.ErrPrecondition, block.ErrInUse,
	}}
}

func init() {
	queueChildren().Serve(func(c queueChange) (struct{}, error) {
		return struct{}{}, (&sysDir{path: c.Dir}).change(c)
	})
}

// SetQueue implements QueueSetter.
//
// Deprecated: a Manager bounds no queue.
func (l *Linux) SetQueue(index int, backend string, q Queue) error {
	if err := changeInChild(queueChange{Dir: l.device(index).path, Backend: backend, Queue: q}); err != nil {
		return fmt.Errorf("nbd%d: setting the queue's depth and request size: %w", index, err)
	}
	return nil
}

// LimitDiscards limits a device's discards to 32 MiB each. It may wait like SetQueue.
//
// Deprecated: a Manager limits no discards.
func (l *Linux) LimitDiscards(index int, backend string) error {
	return changeInChild(queueChange{Dir: l.device(index).path, Backend: backend, Discards: true})
}

// LacksDiscardLimit reports whether a device has the driver's own maximum discard size. It returns
// false while the queue is being changed.
//
// Deprecated: a Manager limits no discards.
func (l *Linux) LacksDiscardLimit(index int) bool {
	d := l.device(index)
	lock, err := d.lockQueue(unix.LOCK_SH | unix.LOCK_NB)
	if err != nil {
		return false
	}
	defer func() { _ = lock.Close() }()
	size := d.number(discardAttribute)
	return size > discardBytes && size == d.number("queue/discard_max_hw_bytes")
}

func changeInChild(c queueChange) error {
	_, err := queueChildren().Run(c)
	var failed *child.ProcessError
	if errors.As(err, &failed) {
		reason := strings.TrimSpace(failed.Error() + " " + failed.Stderr)
		err = fmt.Errorf("%w: the child process failed: %s", block.ErrUnavailable, reason)
	}
	return err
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

// change may wait uninterruptibly, so only the child process calls it.
func (d *sysDir) change(c queueChange) error {
	lock, err := d.lockQueue(unix.LOCK_EX)
	if err != nil {
		return err
	}
	defer func() { _ = lock.Close() }()
	if c.Discards {
		return d.set(c.Backend, discardAttribute, discardBytes)
	}
	return d.setQueue(c.Backend, c.Queue)
}

func (d *sysDir) setQueue(backend string, q Queue) error {
	depth := int64(maxDepth)
	if scheduler := d.text("queue/scheduler"); strings.Contains(scheduler, "[") && !strings.Contains(scheduler, "[none]") {
		depth *= 2 // the kernel's default with a scheduler
	}
	kib := min(cmp.Or(q.RequestKiB, wantedKiB), d.number("queue/max_hw_sectors_kb"))
	if d.err != nil {
		return refused(d.err)
	}
	// Writing 0 restores the kernel's own default, which may be larger. Linux 6.1 refuses it.
	if q.RequestKiB == 0 && d.set(backend, "queue/max_sectors_kb", 0) == nil {
		kib = max(kib, d.number("queue/max_sectors_kb"))
	}
	if err := d.set(backend, "queue/max_sectors_kb", kib); err != nil {
		return err
	}
	return d.set(backend, "queue/nr_requests", cmp.Or(q.Depth, depth))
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
