package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/test/cluster"
)

// run runs one round. fio is the only client, so the cost of a request is the server's CPU time
// during the run divided by the number of requests.
func (l load) run(ctx context.Context, j job) (Sample, error) {
	j, removeLog, err := j.withLog(l.size)
	defer removeLog()
	if err != nil {
		return Sample{}, err
	}
	before, err := readCounters(l.pids())
	if err != nil {
		return Sample{}, err
	}
	devicesBefore := l.devices.completed()
	out, fioCPU, err := l.fio(ctx, j)
	if err != nil {
		return Sample{}, err
	}
	after, err := readCounters(l.pids())
	if err != nil {
		return Sample{}, err
	}
	s, err := parseReport(out, l.writesPerRequest())
	if err != nil {
		return Sample{}, err
	}
	s.charge(before, after, fioCPU)
	s.chargeDevices(l.devices.completed().since(devicesBefore), l.replicas)
	return s, nil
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

// errEnough, as the cause of a cancellation, makes fio stop early and report.
var errEnough = errors.New("the measured period is over")

var errHung = errors.New("the peer does not complete its requests; is it out of space?")

// fio runs one fio process and returns its output and the CPU time that it used.
func (l load) fio(ctx context.Context, j job) ([]byte, time.Duration, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, j.limit(), errHung)
	defer cancel()
	cmd := exec.CommandContext(ctx, "fio", "--output-format=json", "-")
	cmd.Env = append(os.Environ(), l.targets[0].Env...)
	if home := l.targets[0].Home; home != "" {
		useHome(cmd, home)
	}
	var out, diagnostics bytes.Buffer
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(l.script(j)), &out, &diagnostics
	cmd.Cancel, cmd.WaitDelay = func() error { return cmd.Process.Signal(os.Interrupt) }, 10*time.Second
	err := cmd.Run()
	if errors.Is(context.Cause(ctx), errHung) {
		return nil, 0, fmt.Errorf("fio has not ended after %v: %w", j.limit(), errHung)
	}
	if err != nil && (cmd.ProcessState == nil || !errors.Is(context.Cause(ctx), errEnough)) {
		return nil, 0, fmt.Errorf("fio: %w: %s", err, diagnostics.String())
	}
	return out.Bytes(), cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime(), nil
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
