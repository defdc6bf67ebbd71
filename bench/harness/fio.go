package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// errEnough, as the cause of a cancellation, makes fio stop early and report.
var errEnough = errors.New("the measured period is over")

var errHung = errors.New("the peer does not complete its requests; is it out of space?")

// fio runs one fio process, which inherits files, and returns its output. started gets its id, and
// must not block.
func (l load) fio(ctx context.Context, j job, files []*os.File, started func(pid int)) ([]byte, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, j.limit(), errHung)
	defer cancel()
	cmd := exec.CommandContext(ctx, "fio", "--output-format=json", "-")
	cmd.Env, cmd.ExtraFiles = append(os.Environ(), l.targets[0].Env...), files
	if home := l.targets[0].Home; home != "" {
		useHome(cmd, home)
	}
	var out, diagnostics bytes.Buffer
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(l.script(j)), &out, &diagnostics
	// fio ignores SIGINT while a job waits for a command.
	cmd.Cancel, cmd.WaitDelay = func() error { return cmd.Process.Signal(syscall.SIGTERM) }, 10*time.Second
	err := startWithoutSIGCHLD(cmd)
	if err == nil {
		started(cmd.Process.Pid)
		err = cmd.Wait()
	}
	if errors.Is(context.Cause(ctx), errHung) {
		return nil, fmt.Errorf("fio has not ended after %v: %w", j.limit(), errHung)
	}
	if err != nil && (cmd.ProcessState == nil || !errors.Is(context.Cause(ctx), errEnough)) {
		return nil, fmt.Errorf("fio: %w: %s", err, diagnostics.String())
	}
	return out.Bytes(), nil
}

// startWithoutSIGCHLD starts cmd with that signal blocked. Otherwise the end of one job's command
// interrupts the system calls of other jobs, and the libaio engine of fio 3.33 can then wait
// forever for events that it has already received.
func startWithoutSIGCHLD(cmd *exec.Cmd) error {
	runtime.LockOSThread() // a child inherits the mask of its thread
	defer runtime.UnlockOSThread()
	var blocked, usual unix.Sigset_t
	blocked.Val[0] = 1 << (unix.SIGCHLD - 1)
	if err := unix.PthreadSigmask(unix.SIG_BLOCK, &blocked, &usual); err != nil {
		return err
	}
	defer func() { _ = unix.PthreadSigmask(unix.SIG_SETMASK, &usual, nil) }() // it fails only for bad arguments
	return cmd.Start()
}

// useHome makes a libnbd client look for its credentials below home. libnbd ignores the home of
// root, so root's client gets another id in a user namespace.
func useHome(cmd *exec.Cmd, home string) {
	cmd.Env = append(cmd.Env, "HOME="+home)
	if os.Geteuid() == 0 {
		cmd.SysProcAttr = &syscall.SysProcAttr{
			Cloneflags:  syscall.CLONE_NEWUSER,
			UidMappings: []syscall.SysProcIDMap{{ContainerID: 1, HostID: 0, Size: 1}},
		}
	}
}

// fioReport is the part of fio's JSON that is used.
type fioReport struct {
	Jobs []struct {
		Error  int          `json:"error"`
		Millis float64      `json:"job_runtime"`
		User   float64      `json:"usr_cpu"` // per cent of Millis
		System float64      `json:"sys_cpu"`
		Read   fioDirection `json:"read"`
		Write  fioDirection `json:"write"`
	} `json:"jobs"`
}

type fioDirection struct {
	IOPS  float64 `json:"iops"`
	Total int64   `json:"total_ios"`
	Bytes int64   `json:"io_bytes"`
	// Latency includes the submission, in which a local file does much of its work.
	Latency struct {
		Mean       float64            `json:"mean"`
		Percentile map[string]float64 `json:"percentile"`
	} `json:"lat_ns"`
}

// parseReport extracts the result of a job with group_reporting from fio's output. The latencies
// of a mixed job are those of its writes.
func parseReport(out []byte, writesPerRequest int) (Sample, error) {
	var r fioReport
	// Engines print a line or two of their own around the report.
	if err := json.NewDecoder(bytes.NewReader(out[max(0, bytes.IndexByte(out, '{')):])).Decode(&r); err != nil {
		return Sample{}, fmt.Errorf("reading fio's report: %w", err)
	}
	if len(r.Jobs) != 1 {
		return Sample{}, fmt.Errorf("fio reports %d groups; a job file must have one job and group_reporting", len(r.Jobs))
	}
	j := r.Jobs[0]
	requests := j.Read.Total + j.Write.Total/int64(writesPerRequest)
	if j.Error != 0 || requests <= 0 {
		return Sample{}, fmt.Errorf("fio did %d requests, error %d", requests, j.Error)
	}
	d := j.Write
	if d.Total == 0 {
		d = j.Read
	}
	return Sample{
		Requests: requests, IOPS: j.Read.IOPS + j.Write.IOPS/float64(writesPerRequest), MeanMicros: d.Latency.Mean / 1e3,
		P50Micros: d.Latency.Percentile["50.000000"] / 1e3, P99Micros: d.Latency.Percentile["99.000000"] / 1e3,
		WrittenBytes: j.Write.Bytes / int64(writesPerRequest),
		ClientMicros: (j.User + j.System) / 100 * j.Millis * 1e3 / float64(requests),
	}, nil
}
