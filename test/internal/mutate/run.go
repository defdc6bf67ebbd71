package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// A runner builds and runs the tests of one rule.
type runner struct {
	scratch string
	grace   time.Duration // added to five times a test's usual duration
	tests   []test        // the most promising first
}

type test struct {
	binary, dir, name string
	took              time.Duration
	reaches           []string // ids of mutants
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

// overlay writes the rewritten sources to the scratch directory, and returns the file for -overlay.
func (r *runner) overlay(sources map[string]string, mutants int) (string, error) {
	files := maps.Clone(sources)
	for path, source := range sources {
		tree, err := parser.ParseFile(token.NewFileSet(), path, source, parser.PackageClauseOnly)
		if err != nil {
			return "", err
		}
		files[filepath.Join(filepath.Dir(path), "mutant_switch.go")] = fmt.Sprintf(switchSource, tree.Name.Name, mutants)
	}
	replace := map[string]string{}
	for path, source := range files {
		replace[path] = filepath.Join(r.scratch, strings.ReplaceAll(path, "/", "-"))
		if err := os.WriteFile(replace[path], []byte(source), 0o600); err != nil {
			return "", err
		}
	}
	text, err := json.Marshal(struct{ Replace map[string]string }{replace})
	if err != nil {
		return "", err
	}
	path := filepath.Join(r.scratch, "overlay.json")
	return path, os.WriteFile(path, text, 0o600)
}

// add builds a suite, and runs each of its tests without a mutant, to learn which ones it reaches.
func (r *runner) add(ctx context.Context, s suite, overlay string) error {
	t := test{binary: filepath.Join(r.scratch, fmt.Sprintf("%d.test", len(r.tests))), dir: s.dir}
	build := goCommand(ctx, "test", "-c", "-vet=off", "-ldflags=-s -w", "-overlay", overlay, "-o", t.binary, "./"+s.dir)
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build %s: %w\n%s", s.dir, err, out)
	}
	out, err := r.execute(ctx, t, 10*time.Minute, "-test.list="+s.pattern)
	if err != nil {
		return fmt.Errorf("list the tests of %s: %w\n%s", s.dir, err, out)
	}
	names := slices.DeleteFunc(strings.Fields(out), func(name string) bool { return !strings.HasPrefix(name, "Test") })
	if len(names) == 0 {
		return fmt.Errorf("no test of %s matches %s", s.dir, s.pattern)
	}
	trace := filepath.Join(r.scratch, "reached")
	for _, t.name = range names {
		if err := os.WriteFile(trace, nil, 0o600); err != nil {
			return err
		}
		start := time.Now()
		if out, err := r.execute(ctx, t, 10*time.Minute, t.flag(), "GABION_MUTANTS_REACHED="+trace); err != nil {
			return fmt.Errorf("%s fails without a mutant: %w\n%s", t.name, err, out)
		}
		ids, err := os.ReadFile(trace)
		if err != nil {
			return err
		}
		t.took, t.reaches = time.Since(start), strings.Fields(string(ids))
		r.tests = append(r.tests, t)
	}
	return nil
}

func (t test) flag() string { return "-test.run=^" + t.name + "$" }

func (t test) timePerKill() time.Duration { return t.took / time.Duration(1+t.kills) }

// try runs the tests that reach a mutant until one fails, and returns the name of that one.
func (r *runner) try(ctx context.Context, id int) (outcome, string, error) {
	result := unreached
	slices.SortStableFunc(r.tests, func(a, b test) int { return cmp.Compare(a.timePerKill(), b.timePerKill()) })
	for i, t := range r.tests {
		if !slices.Contains(t.reaches, strconv.Itoa(id)) {
			continue
		}
		err := r.withMutant(ctx, t, id)
		switch _, failed := errors.AsType[*exec.ExitError](err); {
		case errors.Is(err, context.DeadlineExceeded):
			return timedOut, t.name, nil
		case failed:
			r.tests[i].kills++
			return killed, t.name, nil
		case err != nil:
			return "", "", err
		}
		result = survived
	}
	return result, "", nil
}

// withMutant runs a test. A timeout counts only if the test is still quick without the mutant.
func (r *runner) withMutant(ctx context.Context, t test, id int) error {
	for {
		_, err := r.execute(ctx, t, r.grace+5*t.took, t.flag(), "GABION_MUTANT="+strconv.Itoa(id))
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
