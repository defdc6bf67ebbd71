package cluster

import (
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/prometheus/procfs"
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
func RSS(pid int) (int64, error) {
	status, err := memoryStatus(pid)
	return int64(status.VmRSS), err
}

// DataRSS is RSS without the pages of mapped files, such as the binary's code.
func DataRSS(pid int) (int64, error) {
	status, err := memoryStatus(pid)
	return int64(status.RssAnon + status.RssShmem), err
}

// memoryStatus fails for a process that has exited, which would otherwise pass every memory limit.
func memoryStatus(pid int) (procfs.ProcStatus, error) {
	process, err := procfs.NewProc(pid)
	if err != nil {
		return procfs.ProcStatus{}, err
	}
	status, err := process.NewStatus()
	if err == nil && status.VmRSS == 0 {
		err = fmt.Errorf("/proc/%d/status has no VmRSS", pid)
	}
	return status, err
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
