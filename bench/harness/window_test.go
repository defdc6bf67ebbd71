package main

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// loggingServer serves a volume until the test ends. log returns the events so far.
func loggingServer(t *testing.T) (target peer.Target, log func() string) {
	testkit.Need(t, "fio", "nbdkit")
	dir := t.TempDir()
	socket, ready, file := filepath.Join(dir, "socket"), filepath.Join(dir, "pid"), filepath.Join(dir, "log")
	server := exec.CommandContext(t.Context(), "nbdkit", "--exit-with-parent", "-U", socket, "-P", ready, "--filter=log", "memory", "1M", "logfile="+file)
	testkit.Check(t, server.Start())
	t.Cleanup(func() { server.Wait() })
	testkit.Succeeds(t, time.Minute, func() error { _, err := os.Stat(ready); return err })
	return peer.NBD("nbd+unix:///?socket="+socket, server.Process.Pid), func() string { return string(testkit.Must(os.ReadFile(file))) }
}

func TestGatesEncloseAllRequestsAndNoConnections(t *testing.T) {
	const jobs, each = 6, 20
	target, log := loggingServer(t)
	l := load{targets: []peer.Target{target, target}, size: mib}
	j := testkit.Must(loadJob(jobsDir, writeDepth1)).counting(each).with("numjobs=3")
	if got := l.countJobs(j); got != jobs {
		t.Fatalf("counted %d jobs, want %d", got, jobs)
	}
	t.Chdir(t.TempDir())
	g := testkit.Must(newGates())
	defer g.close()
	done := make(chan error, 1)
	go func() {
		_, err := l.fio(t.Context(), j.gated(), g.files(), func(int) {})
		done <- err
	}()
	testkit.Check(t, g.start.await(jobs, gateTimeout))
	// fio also connects briefly to learn the size, and nbdkit may log that disconnection late.
	connected := func() bool { return strings.Count(log(), " Connect ")-strings.Count(log(), " Disconnect ") == jobs }
	testkit.Eventually(t, time.Minute, "every job has one connection", connected)
	before := log()
	testkit.Check(t, errors.Join(g.start.open(jobs), g.end.await(jobs, 0)))
	if between := strings.TrimPrefix(log(), before); strings.Count(between, " Write ") != jobs*each || strings.Contains(between, "onnect ") {
		t.Errorf("want %d writes and no change of connections between the gates:\n%s", jobs*each, between)
	}
	testkit.Check(t, errors.Join(g.end.open(jobs), <-done))
	if litter := testkit.Must(os.ReadDir(".")); len(litter) > 0 {
		t.Errorf("fio left %v in the working directory", litter)
	}
}

func TestFioStartsWithSIGCHLDBlocked(t *testing.T) {
	var out strings.Builder
	cmd := exec.Command("grep", "SigBlk", "/proc/self/status")
	cmd.Stdout = &out
	testkit.Check(t, errors.Join(startWithoutSIGCHLD(cmd), cmd.Wait()))
	if !strings.HasSuffix(out.String(), "10000\n") {
		t.Errorf("got %q, want the bit of signal 17", out.String())
	}
}

func TestGateGivesUpOnAMissingJob(t *testing.T) {
	g := testkit.Must(newGates())
	defer g.close()
	testkit.Must(g.start.arrive.WriteString("\n"))
	if err := g.start.await(3, time.Millisecond); !errors.Is(err, os.ErrDeadlineExceeded) || !strings.Contains(err.Error(), "2 of fio's 3") {
		t.Errorf("got %v", err)
	}
}

func TestRoundReportsWhyFioCannotConnect(t *testing.T) {
	testkit.Need(t, "fio")
	l := load{targets: []peer.Target{peer.NBD("nbd+unix:///?socket=" + filepath.Join(t.TempDir(), "absent"))}, size: mib}
	if _, err := l.run(t.Context(), testkit.Must(loadJob(jobsDir, writeDepth1)).counting(1)); err == nil || !strings.Contains(err.Error(), "nbd_connect_uri") {
		t.Errorf("got %v, want fio's message", err)
	}
}

func TestRoundThatIsEndedEarlyIsMeasured(t *testing.T) {
	target, log := loggingServer(t)
	ctx, stop := context.WithCancelCause(t.Context())
	defer stop(nil)
	j := testkit.Must(loadJob(jobsDir, writeDepth1)).lasting(time.Hour)
	s, err := load{targets: []peer.Target{target}, size: mib}.runBeside(ctx, j, func() error {
		for strings.Count(log(), " Write ") < 2 && ctx.Err() == nil {
			time.Sleep(time.Millisecond)
		}
		stop(errEnough)
		return nil
	})
	if writes := int64(strings.Count(log(), " Write ")); err != nil || s.Requests != writes || s.WrittenBytes != 4096*writes || s.CPUMicros == 0 {
		t.Errorf("got %+v for %d writes: %v", s, writes, err)
	}
}
