package rig

import (
	"errors"
	"fmt"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/blockstat"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// IO counts the requests that block devices have completed, including those for the file system's
// metadata and journal. Only differences are meaningful, because loop devices are reused.
type IO struct {
	Reads, ReadBytes     int64
	Writes, WrittenBytes int64 // the kernel also counts a flush without data as a write of 0 bytes
	Flushes              int64
}

// Sub returns the I/O since an earlier reading of the same disks.
func (a IO) Sub(earlier IO) IO { return a.plus(-1, earlier) }

func (a IO) plus(sign int64, b IO) IO {
	return IO{
		Reads: a.Reads + sign*b.Reads, ReadBytes: a.ReadBytes + sign*b.ReadBytes,
		Writes: a.Writes + sign*b.Writes, WrittenBytes: a.WrittenBytes + sign*b.WrittenBytes,
		Flushes: a.Flushes + sign*b.Flushes,
	}
}

// IO sums DiskIO over the disks of all servers, running or not.
func (c *Cluster) IO(t testing.TB) IO {
	t.Helper()
	var disks []string
	for _, s := range c.Servers {
		disks = append(disks, s.Disks...)
	}
	return DiskIO(t, disks...)
}

// DiskIO sums the counters of disks, each of which must be the mount point of a block device.
func DiskIO(t testing.TB, disks ...string) (sum IO) {
	t.Helper()
	for _, point := range disks {
		io, err := deviceIO(point)
		testkit.Check(t, err)
		sum = sum.plus(1, io)
	}
	return sum
}

func deviceIO(point string) (IO, error) {
	var disk, parent unix.Stat_t
	if err := errors.Join(unix.Stat(point, &disk), unix.Stat(filepath.Dir(point), &parent)); err != nil {
		return IO{}, fmt.Errorf("disk %s: %w", point, err)
	}
	if disk.Dev == parent.Dev {
		return IO{}, fmt.Errorf("disk %s has no device of its own to count at: set Spec.Disks", point)
	}
	s, err := blockstat.Of(unix.Major(disk.Dev), unix.Minor(disk.Dev))
	if err != nil {
		return IO{}, fmt.Errorf("disk %s: %w", point, err)
	}
	return IO{
		Reads: int64(s.Reads), Writes: int64(s.Writes), Flushes: int64(s.Flushes),
		ReadBytes: int64(s.ReadBytes), WrittenBytes: int64(s.WrittenBytes),
	}, nil
}
