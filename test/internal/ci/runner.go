package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

// runner executes a plan. If it falls behind, it drops the least important choices.
type runner struct {
	plan    plan
	began   time.Time // of the pipeline
	out     io.Writer
	execute func(context.Context, job) (output []byte, err error)

	mu                      sync.Mutex
	started, passed, failed []job
	pace                    float64 // the elapsed time divided by its estimate
}

func (r *runner) run(ctx context.Context) error {
	beside, cancel := context.WithCancel(ctx)
	defer cancel()
	var behind sync.WaitGroup
	behind.Go(func() { r.work(beside, background) })
	for s := alone; s < idle; s++ {
		var partner sync.WaitGroup
		if s.paired() {
			partner.Go(func() { r.work(ctx, s) })
		}
		r.work(ctx, s)
		partner.Wait()
	}
	// A failure interrupts only the background, because other jobs have mounts to clean up.
	r.mu.Lock()
	if r.failed != nil {
		cancel()
	}
	r.mu.Unlock()
	behind.Wait()
	r.work(ctx, idle)
	if r.failed != nil {
		return r.failure()
	}
	for _, c := range r.plan.chosen {
		if ctx.Err() == nil && !slices.ContainsFunc(r.started, func(j job) bool { return j.includes(c.job) }) {
			fmt.Fprintf(r.out, "=== dropped for lack of time: %v\n", c)
		}
	}
	return ctx.Err()
}

// work runs a stage's jobs, one at a time.
func (r *runner) work(ctx context.Context, s stage) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for r.failed == nil && ctx.Err() == nil {
		j, ok := r.next(s)
		if !ok {
			return
		}
		r.started = append(r.started, j)
		fmt.Fprintf(r.out, "\n=== %s\n", j.command())
		r.mu.Unlock()
		began := time.Now()
		output, err := r.execute(ctx, j)
		r.mu.Lock()
		outcome := "passed"
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			r.failed, outcome = append(r.failed, j), fmt.Sprintf("FAILED (%v)", err)
		default:
			r.passed = append(r.passed, j)
		}
		fmt.Fprintf(r.out, "%s=== %s %s: %d s, estimated %d s\n", output, j.tier.name, outcome, since(began), j.cost())
	}
}

// next returns the stage's next job that still fits, if the run continues at its pace so far.
func (r *runner) next(s stage) (job, bool) {
	// The pace is known only between foreground jobs.
	if !slices.ContainsFunc(r.started, r.inForeground) {
		r.pace = float64(since(r.began)) / float64(prelude+estimate(r.passed))
	}
	waiting := slices.DeleteFunc(slices.Clone(r.plan.chosen), func(c choice) bool {
		return c.tier.stage != background && c.tier.stage < s
	})
	chosen, _ := fit(waiting, func(c []choice) seconds {
		return seconds(r.pace * float64(prelude+estimate(slices.Concat(r.started, merge(c, r.started)))))
	})
	for _, j := range merge(chosen, r.started) {
		if j.tier.stage == s {
			return j, true
		}
	}
	return job{}, false
}

func (r *runner) inForeground(started job) bool {
	return started.tier.stage != background && !slices.ContainsFunc(r.passed, started.includes)
}

func since(t time.Time) seconds { return seconds(time.Since(t) / time.Second) }

// failure says how to repeat the failed jobs.
func (r *runner) failure() error {
	var commands, names []string
	for _, j := range r.failed {
		commands = append(commands, j.command())
		if user := r.plan.tiers.first(func(t *tier) bool { return t.needs == j.tier }); user != nil {
			j = user.whole(r.plan.seed)
		}
		names = append(names, j.String())
	}
	return fmt.Errorf("\nFailed with CI_SEED=%d:\n  %s\nTo make CI repeat this, end the fix's commit message with:\n\n%s: %s",
		r.plan.seed, strings.Join(commands, "\n  "), trailer, strings.Join(names, " "))
}

// execute runs a job. If it is paired or in the background, execute returns its output instead of
// printing it.
func execute(ctx context.Context, j job) ([]byte, error) {
	// make test has built the binary. No job may replace it while another one uses it.
	args := append([]string{"make", "--old-file=build"}, j.args()...)
	if j.tier.stage == background {
		args = append([]string{"nice", "-n", "19"}, args...)
	}
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM) }
	if j.tier.stage == alone || j.tier.stage == idle {
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
		return nil, cmd.Run()
	}
	// With a pipe, Run would also wait for any process that a failed test leaves behind.
	log, err := os.CreateTemp("", "gabion-ci-")
	if err != nil {
		return nil, err
	}
	cmd.Stdout, cmd.Stderr = log, log
	failure := cmd.Run()
	output, err := os.ReadFile(log.Name())
	return output, errors.Join(failure, err, log.Close(), os.Remove(log.Name()))
}
