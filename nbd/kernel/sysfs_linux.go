package kernel

import (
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
)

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
