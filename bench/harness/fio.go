package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/test/cluster"
)

// job is one fio job file, known by its name without the extension.
type job struct{ name, path string }

func findJobs(dir, wanted string) ([]job, error) {
	paths, err := filepath.Glob(filepath.Join(dir, "*.fio"))
	if err != nil {
		return nil, err
	}
	var all []job
	for _, p := range paths {
		all = append(all, job{strings.TrimSuffix(filepath.Base(p), ".fio"), p})
	}
	if wanted == "" && len(all) > 0 {
		return all, nil
	}
	var jobs []job
	for _, name := range splitNames(wanted) {
		i := slices.IndexFunc(all, func(j job) bool { return j.name == name })
		if i < 0 {
			return nil, fmt.Errorf("no job %q in %s", name, dir)
		}
		jobs = append(jobs, all[i])
	}
	if len(jobs) == 0 {
		return nil, fmt.Errorf("no job files in %s", dir)
	}
	return jobs, nil
}

// Sample is one round of one job against one peer.
type Sample struct {
	Requests     int64   `json:"requests"`
	IOPS         float64 `json:"iops"`
	MeanMicros   float64 `json:"latency_mean_us"`
	P50Micros    float64 `json:"latency_p50_us"`
	P99Micros    float64 `json:"latency_p99_us"`
	CPUMicros    float64 `json:"server_cpu_us_per_request"`
	ClientMicros float64 `json:"client_cpu_us_per_request"`
	// Foreign is the fraction of all CPU time used by processes other than the server and fio. More
	// than a few per cent invalidates the round.
	Foreign float64 `json:"foreign_cpu"`
	// Stolen is the part that the hypervisor took.
	Stolen float64 `json:"stolen_cpu"`
}

func (s Sample) warning() string {
	if s.Foreign > 0.05 || s.Stolen > 0.02 {
		return fmt.Sprintf("  NOISY: other processes used %.0f %% of the cores, steal time was %.0f %%", 100*s.Foreign, 100*s.Stolen)
	}
	return ""
}

// runJob runs one round. fio is the only client, so the cost of a request is the server's CPU time
// during the run divided by the number of requests.
func runJob(ctx context.Context, j job, t Target, length time.Duration) (Sample, error) {
	system, server, err := readClocks(t.PIDs)
	if err != nil {
		return Sample{}, err
	}
	out, fioCPU, err := fio(ctx, t, length, j.path)
	if err != nil {
		return Sample{}, err
	}
	systemAfter, serverAfter, err := readClocks(t.PIDs)
	if err != nil {
		return Sample{}, err
	}
	s, err := out.sample()
	if err != nil {
		return Sample{}, err
	}
	used := serverAfter - server
	s.CPUMicros = float64(used.Microseconds()) / float64(s.Requests)
	if all := systemAfter.total - system.total; all > 0 {
		s.Foreign = max(0, float64(systemAfter.busy-system.busy-used-fioCPU)/float64(all))
		s.Stolen = float64(systemAfter.stolen-system.stolen) / float64(all)
	}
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

// fill writes the whole volume, so that reads hit the page cache and writes hit allocated space.
func fill(ctx context.Context, t Target, size int64) error {
	_, _, err := fio(ctx, t, time.Second, "--name=fill", "--ioengine=nbd", "--uri="+t.URI, "--rw=write", "--bs=1m",
		"--iodepth=4", "--refill_buffers", fmt.Sprintf("--size=%d", size), "--end_fsync=1")
	return err
}

// errEnough, as the cause of a cancellation, makes fio stop early and report.
var errEnough = errors.New("the measured period is over")

// fio runs one fio process and returns its report and the CPU time that it used.
func fio(ctx context.Context, t Target, length time.Duration, args ...string) (*fioReport, time.Duration, error) {
	cmd := exec.CommandContext(ctx, "fio", append([]string{"--output-format=json"}, args...)...)
	cmd.Env = append(os.Environ(), "BENCH_URI="+t.URI, fmt.Sprintf("BENCH_SECONDS=%d", int(length.Seconds())))
	if t.Home != "" {
		useHome(cmd, t.Home)
	}
	var out, diagnostics bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &diagnostics
	cmd.Cancel, cmd.WaitDelay = func() error { return cmd.Process.Signal(os.Interrupt) }, 10*time.Second
	if err := cmd.Run(); err != nil && !errors.Is(context.Cause(ctx), errEnough) {
		return nil, 0, fmt.Errorf("fio: %w: %s", err, diagnostics.String())
	}
	var r fioReport
	// Engines print a line or two of their own before the report.
	if err := json.Unmarshal(out.Bytes()[max(0, bytes.IndexByte(out.Bytes(), '{')):], &r); err != nil {
		return nil, 0, fmt.Errorf("reading fio's report: %w", err)
	}
	return &r, cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime(), nil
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
	IOPS    float64                `json:"iops"`
	Total   int64                  `json:"total_ios"`
	Latency struct{ Mean float64 } `json:"lat_ns"`
	Client  struct {
		Percentile map[string]float64 `json:"percentile"`
	} `json:"clat_ns"`
}

// sample extracts the result of a read-only or write-only job with group_reporting.
func (r *fioReport) sample() (Sample, error) {
	if len(r.Jobs) != 1 {
		return Sample{}, fmt.Errorf("fio reports %d groups; a job file must have one job and group_reporting", len(r.Jobs))
	}
	j := r.Jobs[0]
	d := j.Read
	if d.Total == 0 {
		d = j.Write
	}
	if j.Error != 0 || d.Total == 0 {
		return Sample{}, fmt.Errorf("fio did %d requests, error %d", d.Total, j.Error)
	}
	return Sample{
		Requests: d.Total, IOPS: d.IOPS, MeanMicros: d.Latency.Mean / 1e3,
		P50Micros: d.Client.Percentile["50.000000"] / 1e3, P99Micros: d.Client.Percentile["99.000000"] / 1e3,
		ClientMicros: (j.User + j.System) / 100 * j.Millis * 1e3 / float64(d.Total),
	}, nil
}

// strace's summary ends in a line "100.00 SECONDS USECS/CALL CALLS [ERRORS] total".
var straceTotal = regexp.MustCompile(`(?m)^100\.00\s+\S+\s+\S+\s+(\d+)\s.*total$`)

// countCalls runs the job once more with strace on the servers.
func countCalls(ctx context.Context, j job, t Target) (float64, error) {
	summary, err := os.CreateTemp("", "gabion-strace-*")
	if err != nil {
		return 0, err
	}
	defer func() { _ = os.Remove(summary.Name()) }()
	defer func() { _ = summary.Close() }()

	args := []string{"-f", "-c", "-o", summary.Name()}
	for _, pid := range t.PIDs {
		args = append(args, "-p", strconv.Itoa(pid))
	}
	strace := exec.CommandContext(ctx, "strace", args...)
	if err := strace.Start(); err != nil {
		return 0, err
	}
	out, _, runErr := fio(ctx, t, 2*time.Second, j.path)
	_ = strace.Process.Signal(syscall.SIGINT)
	_ = strace.Wait() // it ends with the signal
	if runErr != nil {
		return 0, runErr
	}
	s, err := out.sample()
	if err != nil {
		return 0, err
	}
	text, err := os.ReadFile(summary.Name())
	if err != nil {
		return 0, err
	}
	m := straceTotal.FindSubmatch(text)
	if m == nil {
		return 0, errors.New("strace printed no total")
	}
	calls, err := strconv.ParseFloat(string(m[1]), 64)
	return calls / float64(s.Requests), err
}
