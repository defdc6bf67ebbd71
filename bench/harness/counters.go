package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
	"github.com/gabion-storage/gabion/test/cluster"
)

// counters is one reading of the kernel's counters for the machine, a peer and fio.
type counters struct {
	machine systemClock
	cpu     time.Duration
	// The kernel tells user from system time only by sampling, so these two serve to divide cpu.
	sampledCPU, sampledUser time.Duration
	switches                map[string]int64 // by thread id
	segments                int64            // sent by all hosts
	devices                 deviceIO
	fioCPU                  time.Duration
}

// readCounters reads the counters of the load, which the process fio drives.
func (l load) readCounters(fio int) (c counters, err error) {
	pids := l.pids()
	c.devices = l.devices.completed()
	if c.fioCPU, err = cluster.CPUTime(fio); err != nil {
		return c, err
	}
	if c.machine, c.cpu, err = readClocks(pids); err != nil {
		return c, err
	}
	c.switches = map[string]int64{}
	for _, pid := range pids {
		if err := errors.Join(c.addSampledTimes(pid), c.addSwitches(pid)); err != nil {
			return c, fmt.Errorf("the counters of process %d: %w", pid, err)
		}
	}
	c.segments, err = sentSegments()
	return c, err
}

// sentSegments counts the TCP segments of all hosts.
func sentSegments() (sum int64, err error) {
	hosts, err := delayenv.Processes()
	if len(hosts) == 0 {
		hosts = []int{os.Getpid()}
	}
	for _, pid := range hosts {
		snmp, unread := os.ReadFile(fmt.Sprintf("/proc/%d/net/snmp", pid))
		n, invalid := parseSegments(string(snmp))
		sum, err = sum+n, cmp.Or(err, unread, invalid)
	}
	return sum, err
}

func readClocks(pids []int) (system systemClock, servers time.Duration, err error) {
	if system, err = readSystemClock(); err != nil {
		return system, 0, err
	}
	for _, pid := range pids {
		used, err := cluster.CPUTime(pid)
		if err != nil {
			return system, 0, err
		}
		servers += used
	}
	return system, servers, nil
}

// addSampledTimes reads the process's clocks. /proc/PID/stat would scale the samples over the whole
// life of the process, so that earlier rounds would affect this one.
func (c *counters) addSampledTimes(pid int) error {
	const profilingClock, virtualClock = 0, 1 // the ids below are those of clock_getcpuclockid(3)
	var user, both unix.Timespec
	err := errors.Join(unix.ClockGettime(int32(^pid<<3|virtualClock), &user), unix.ClockGettime(int32(^pid<<3|profilingClock), &both))
	c.sampledUser += time.Duration(user.Nano())
	c.sampledCPU += time.Duration(both.Nano())
	return err
}

func (c *counters) addSwitches(pid int) error {
	dir := fmt.Sprintf("/proc/%d/task", pid)
	threads, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, thread := range threads {
		status, err := os.ReadFile(filepath.Join(dir, thread.Name(), "status"))
		if errors.Is(err, os.ErrNotExist) || errors.Is(err, unix.ESRCH) {
			continue // it has just exited
		}
		if err == nil {
			c.switches[thread.Name()], err = parseSwitches(string(status))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// parseSwitches returns the context switches of both kinds from a thread's status file.
func parseSwitches(status string) (int64, error) {
	var voluntary, involuntary int64
	_, rest, _ := strings.Cut(status, "\nvoluntary_ctxt_switches:")
	if _, err := fmt.Sscanf(rest, "%d\nnonvoluntary_ctxt_switches: %d", &voluntary, &involuntary); err != nil {
		return 0, fmt.Errorf("reading a thread's context switches: %w", err)
	}
	return voluntary + involuntary, nil
}

// parseSegments reads /proc/net/snmp, which has a line of names and one of values per protocol.
func parseSegments(snmp string) (int64, error) {
	column := -1
	for line := range strings.Lines(snmp) {
		switch fields := strings.Fields(line); {
		case !strings.HasPrefix(line, "Tcp:"):
		case column < 0:
			column = slices.Index(fields, "OutSegs")
		case column < len(fields):
			return strconv.ParseInt(fields[column], 10, 64)
		}
	}
	return 0, errors.New("/proc/net/snmp has no OutSegs")
}

// charge sets the costs of a round from the readings around it.
func (s *Sample) charge(before, after counters) {
	requests, used := float64(s.Requests), after.cpu-before.cpu
	s.CPUMicros = float64(used.Microseconds()) / requests
	if sampled := after.sampledCPU - before.sampledCPU; sampled > 0 {
		s.UserMicros = s.CPUMicros * min(1, float64(after.sampledUser-before.sampledUser)/float64(sampled))
		s.SystemMicros = s.CPUMicros - s.UserMicros
	}
	var switches int64
	for thread, n := range after.switches { // a thread that has exited leaves no count
		switches += max(0, n-before.switches[thread])
	}
	s.Switches = float64(switches) / requests
	s.Segments = float64(after.segments-before.segments) / requests
	if all := after.machine.total - before.machine.total; all > 0 {
		ours := used + after.fioCPU - before.fioCPU
		s.Foreign = max(0, float64(after.machine.busy-before.machine.busy-ours)/float64(all))
		s.Stolen = float64(after.machine.stolen-before.machine.stolen) / float64(all)
	}
}
