package cluster

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// CPUTime returns the user and system time of a process, including exited threads.
func CPUTime(pid int) (time.Duration, error) {
	const schedulerClock = 2 // the id below is that of clock_getcpuclockid(3)
	var used unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|schedulerClock), &used); err != nil {
		return 0, fmt.Errorf("the CPU clock of process %d: %w", pid, err)
	}
	return time.Duration(used.Nano()), nil
}

// RSS is a process's resident memory, in bytes.
func RSS(pid int) (int64, error) { return memoryField(pid, "VmRSS") }

// DataRSS is RSS without the pages of mapped files, such as the binary's code.
func DataRSS(pid int) (int64, error) {
	anonymous, err := memoryField(pid, "RssAnon")
	if err != nil {
		return 0, err
	}
	shared, err := memoryField(pid, "RssShmem")
	return anonymous + shared, err
}

func memoryField(pid int, name string) (int64, error) {
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(b)) {
		if f := strings.Fields(line); len(f) == 3 && f[0] == name+":" {
			kib, err := strconv.ParseInt(f[1], 10, 64)
			return kib << 10, err
		}
	}
	return 0, fmt.Errorf("/proc/%d/status has no %s", pid, name)
}

// Files is how many descriptors a process has open, besides those with which a server probes its
// directories in the background.
func Files(pid int) (n int, err error) {
	dir := fmt.Sprintf("/proc/%d/fd/", pid)
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		target, _ := os.Readlink(dir + e.Name())
		target = strings.TrimSuffix(target, " (deleted)")
		if !strings.HasSuffix(target, "probe") && !strings.HasSuffix(target, "/.scratch") {
			n++
		}
	}
	return n, err
}
