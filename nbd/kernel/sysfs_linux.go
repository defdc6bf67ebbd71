package kernel

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/blockstat"
	"github.com/gabion-storage/gabion/internal/child"
)

// Linux is the kernel this process runs on.
type Linux struct {
	sys  string // where sysfs is mounted
	proc string // where proc is mounted
	dev  string // where the device nodes are
	diag sockDiag
}

// NewLinux returns the kernel this process runs on. Close it.
func NewLinux() *Linux { return &Linux{sys: "/sys", proc: "/proc", dev: "/dev"} }

// Close releases the resources that earlier calls kept open.
func (l *Linux) Close() error { return l.diag.close() }

// refused wraps a system call's error in its sentinel. Callers interpret EINVAL and EBUSY
// themselves.
func refused(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, block.ErrPrecondition):
		return err
	case errors.Is(err, unix.EPERM), errors.Is(err, unix.EACCES):
		return fmt.Errorf("%w: CAP_SYS_ADMIN and CAP_NET_ADMIN are needed: %w", block.ErrPrecondition, err)
	case errors.Is(err, unix.ENOENT):
		return fmt.Errorf("%w: %w", block.ErrNotFound, err)
	case errors.Is(err, unix.EBUSY):
		return fmt.Errorf("%w: %w", block.ErrInUse, err)
	}
	return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
}

const (
	sectorSize   = 512 // the unit of sysfs, regardless of the device's block size
	wantedKiB    = 1280
	devicePrefix = "nbd"
)

// Places implements Kernel.
func (l *Linux) Places() ([]Place, error) {
	entries, err := os.ReadDir(filepath.Join(l.sys, "block"))
	if err != nil {
		return nil, fmt.Errorf("%w: listing devices: %w", block.ErrUnavailable, err)
	}
	var all []Place
	for _, e := range entries {
		index, ok := deviceIndex(e.Name())
		if !ok {
			continue
		}
		d := l.device(index)
		p := d.place(index)
		if d.err != nil {
			return nil, d.unreadable(index)
		}
		all = append(all, p)
	}
	slices.SortFunc(all, func(a, b Place) int { return a.Index - b.Index })
	return all, nil
}

func (d *sysDir) place(index int) Place {
	return Place{Index: index, Configured: d.has("pid"), Backend: d.text("backend")}
}

func (d *sysDir) unreadable(index int) error {
	return fmt.Errorf("%w: nbd%d: %w", block.ErrUnavailable, index, d.err)
}

// deviceIndex is N of nbdN.
func deviceIndex(name string) (int, bool) {
	digits, ok := strings.CutPrefix(name, devicePrefix)
	n, err := strconv.Atoi(digits)
	return n, ok && err == nil && n >= 0 && strconv.Itoa(n) == digits
}

// Node implements Kernel. A failure to read sysfs, such as a lack of descriptors or memory, is an
// error. It must not look like a missing or foreign device.
func (l *Linux) Node(index int) (Node, error) {
	d := l.device(index)
	numbers := d.text("dev")
	n := Node{
		Place: d.place(index),
		Size:  d.number("size") * sectorSize, BlockSize: d.blockSize(), ReadOnly: d.number("ro") == 1,
		Queues: len(d.list("mq")),
	}
	reads, writes := d.inFlight()
	stat, _ := blockstat.Parse(d.text("stat")) // a missing device has none
	n.Writes = Traffic{InFlight: writes, Completed: stat.Writes + stat.Discards}
	n.Traffic = Traffic{InFlight: reads + writes, Completed: stat.Reads + n.Writes.Completed}
	if d.err != nil {
		return Node{}, d.unreadable(index)
	}
	if numbers == "" {
		return Node{}, fmt.Errorf("%w: nbd%d", block.ErrNotFound, index)
	}
	if _, err := fmt.Sscanf(numbers, "%d:%d", &n.Major, &n.Minor); err != nil {
		return Node{}, fmt.Errorf("%w: nbd%d has the invalid device number %q", block.ErrUnavailable, index, numbers)
	}
	return n, nil
}

func (l *Linux) device(index int) *sysDir {
	return &sysDir{path: filepath.Join(l.sys, "block", devicePrefix+strconv.Itoa(index))}
}

// InFlight implements Kernel.
func (l *Linux) InFlight(index int) int {
	reads, writes := l.device(index).inFlight()
	return reads + writes
}

// inFlight counts discards as writes.
func (d *sysDir) inFlight() (reads, writes int) {
	_, _ = fmt.Sscan(d.text("inflight"), &reads, &writes) // a missing device has none
	return reads, writes
}

// Tune implements Kernel. Linux 6.1 limits requests of nbd to 128 KiB, where later kernels take 1280.
func (l *Linux) Tune(index int) error {
	d := l.device(index)
	kib := min(wantedKiB, d.number("queue/max_hw_sectors_kb"))
	if d.number("queue/max_sectors_kb") >= kib {
		return nil
	}
	if err := os.WriteFile(filepath.Join(d.path, "queue/max_sectors_kb"), strconv.AppendInt(nil, kib, 10), 0); err != nil {
		return fmt.Errorf("nbd%d: raising the maximum request size: %w", index, refused(err))
	}
	return nil
}

// sysDir is a sysfs directory. A missing file reads as empty; any other error is recorded.
type sysDir struct {
	path string
	err  error
}

// fail records the first error, ignoring missing files and devices that vanish during the read.
func (d *sysDir) fail(err error) {
	if d.err == nil && err != nil && !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.ENODEV) {
		d.err = err
	}
}

func (d *sysDir) text(name string) string {
	text, err := attribute(filepath.Join(d.path, name))
	d.fail(err)
	return strings.TrimSpace(text)
}

// attribute reads a sysfs file, which returns its whole content, at most a page, in one read. This
// takes three system calls where os.ReadFile takes seven, and each device is polled several times a
// second.
func attribute(path string) (string, error) {
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return "", err
	}
	defer func() { _ = unix.Close(fd) }()
	var page [4096]byte
	n, err := unix.Read(fd, page[:])
	return string(page[:max(n, 0)]), err
}

func (d *sysDir) number(name string) int64 {
	n, _ := strconv.ParseInt(d.text(name), 10, 64)
	return n
}

func (d *sysDir) has(name string) bool {
	_, err := os.Stat(filepath.Join(d.path, name))
	d.fail(err)
	return err == nil
}

func (d *sysDir) list(name string) []string {
	entries, err := os.ReadDir(filepath.Join(d.path, name))
	d.fail(err)
	var names []string
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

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
