package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// A runner builds and runs tests that contain the mutants.
type runner struct {
	scratch string
	grace   time.Duration // added to five times a test's usual duration
}

type test struct {
	binary, dir, name string
	took              time.Duration
	reaches           map[string]bool // ids of mutants
	kills             int
}

type outcome string

const (
	killed    outcome = "killed"
	timedOut  outcome = "timed out"
	harmless  outcome = "harmless"
	survived  outcome = "SURVIVED"
	unreached outcome = "NOT REACHED"
)

func (r *runner) overlay() string { return filepath.Join(r.scratch, "overlay.json") }

// writeOverlay writes the rewritten sources to the scratch directory, with the file for -overlay.
func (r *runner) writeOverlay(sources map[string]string) error {
	replace := map[string]string{}
	for path, source := range sources {
		replace[path] = filepath.Join(r.scratch, strings.ReplaceAll(path, "/", "-"))
		if err := os.WriteFile(replace[path], []byte(source), 0o600); err != nil {
			return err
		}
	}
	text, err := json.Marshal(struct{ Replace map[string]string }{replace})
	if err != nil {
		return err
	}
	return os.WriteFile(r.overlay(), text, 0o600)
}

// build returns the test binary of a package. An earlier rule may have built it.
func (r *runner) build(ctx context.Context, dir string) (string, error) {
	binary := filepath.Join(r.scratch, strings.ReplaceAll(dir, "/", "-")+".test")
	if _, err := os.Stat(binary); err == nil {
		return binary, nil
	}
	build := goCommand(ctx, "test", "-c", "-vet=off", "-ldflags=-s -w", "-overlay", r.overlay(), "-o", binary, "./"+dir)
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w\n%s", dir, err, out)
	}
	return binary, nil
}

// measure runs each test of a suite without a mutant, to learn which mutants it reaches.
func (r *runner) measure(ctx context.Context, s suite) (tests []test, err error) {
	t := test{dir: s.dir}
	if t.binary, err = r.build(ctx, s.dir); err != nil {
		return nil, err
	}
	out, err := r.execute(ctx, t, 10*time.Minute, "-test.list="+s.pattern)
	if err != nil {
		return nil, fmt.Errorf("list the tests of %s: %w\n%s", s.dir, err, out)
	}
	names := slices.DeleteFunc(strings.Fields(out), func(name string) bool { return !strings.HasPrefix(name, "Test") })
	if len(names) == 0 {
		return nil, fmt.Errorf("no test of %s matches %s", s.dir, s.pattern)
	}
	trace := filepath.Join(r.scratch, "reached")
	for _, t.name = range names {
		if err := os.WriteFile(trace, nil, 0o600); err != nil {
			return nil, err
		}
		start := time.Now()
		if out, err := r.execute(ctx, t, 10*time.Minute, t.flag(), "GABION_MUTANTS_REACHED="+trace); err != nil {
			return nil, fmt.Errorf("%s fails without a mutant: %w\n%s", t.name, err, out)
		}
		ids, err := os.ReadFile(trace)
		if err != nil {
			return nil, err
		}
		t.took, t.reaches = time.Since(start), map[string]bool{}
		for id := range strings.FieldsSeq(string(ids)) {
			t.reaches[id] = true
		}
		tests = append(tests, t)
	}
	return tests, nil
}

func (t test) flag() string { return "-test.run=^" + t.name + "$" }

func (t test) timePerKill() time.Duration { return t.took / time.Duration(1+t.kills) }

// try runs the tests that reach a mutant until one fails, and returns the name of that one.
// It starts with the tests that have needed the least time per kill.
func (r *runner) try(ctx context.Context, tests []test, id string) (outcome, string, error) {
	result := unreached
	slices.SortStableFunc(tests, func(a, b test) int { return cmp.Compare(a.timePerKill(), b.timePerKill()) })
	for i, t := range tests {
		if !t.reaches[id] {
			continue
		}
		err := r.withMutant(ctx, t, id)
		switch _, failed := errors.AsType[*exec.ExitError](err); {
		case errors.Is(err, context.DeadlineExceeded):
			return timedOut, t.name, nil
		case failed:
			tests[i].kills++
			return killed, t.name, nil
		case err != nil:
			return "", "", err
		}
		result = survived
	}
	return result, "", nil
}

// withMutant runs a test. A timeout counts only if the test is still quick without the mutant.
func (r *runner) withMutant(ctx context.Context, t test, id string) error {
	for {
		_, err := r.execute(ctx, t, r.grace+5*t.took, t.flag(), "GABION_MUTANT="+id)
		if !errors.Is(err, context.DeadlineExceeded) {
			return err
		}
		start, before := time.Now(), t.took
		if out, err := r.execute(ctx, t, 10*time.Minute, t.flag()); err != nil {
			return fmt.Errorf("%s fails without a mutant: %v\n%s", t.name, err, out)
		}
		if t.took = time.Since(start); t.took < 2*before {
			return err
		}
	}
}

// execute runs a test binary with its own TMPDIR, because a test that crashes does not clean up.
func (r *runner) execute(ctx context.Context, t test, limit time.Duration, flag string, env ...string) (string, error) {
	temp, err := os.MkdirTemp("", "")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(temp)
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	cmd := exec.CommandContext(ctx, t.binary, "-test.failfast", flag)
	cmd.Dir, cmd.WaitDelay = t.dir, time.Second
	cmd.Env = append(append(cmd.Environ(), env...), "TMPDIR="+temp)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	var out head
	cmd.Stdout, cmd.Stderr = &out, &out
	err = cmd.Run()
	return string(out), cmp.Or(ctx.Err(), err)
}

// head keeps the first MiB of output, because a mutant may log in an endless loop.
type head []byte

func (h *head) Write(p []byte) (int, error) {
	*h = append(*h, p[:min(len(p), 1<<20-len(*h))]...)
	return len(p), nil
}
