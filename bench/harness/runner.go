package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// contender is a peer in a run.
type contender struct {
	peer.Peer
	name  string
	info  peer.Info
	disks *disks
}

// runner compares the peers in one setup.
type runner struct {
	config
	storage    *storage
	jobs       map[string]job
	result     *Result
	save       func() error // saves the results so far
	contenders []*contender // those that have started
	names      int          // of volumes and snapshots so far
	failures   error
}

// compare runs the comparison in each setup. It saves every round and prints every case when it
// is complete, so that a late failure loses nothing.
func compare(ctx context.Context, c config, s *storage, out io.Writer) (err error) {
	jobs, err := loadJobs(c.jobsDir)
	if err != nil {
		return err
	}
	var report Report
	save := func() error { return report.save(c.saveTo) }
	for _, setup := range c.setups() {
		selected, badCases := selectCases(c, setup)
		contenders, badPeers := newContenders(c, setup)
		if err := errors.Join(badCases, badPeers); err != nil {
			return err
		}
		result := &Result{Host: describeHost(), Setup: setup, SharedDiskBytes: c.diskSize}
		report.Results = append(report.Results, result)
		r := &runner{config: c, storage: s, jobs: jobs, result: result, save: save}
		err = errors.Join(err, r.run(ctx, selected, contenders, out))
		if ctx.Err() != nil {
			break
		}
	}
	for _, result := range report.Results {
		result.printSummary(out)
	}
	return errors.Join(context.Cause(ctx), err, save())
}

// loadJobs reads the jobs of all cases.
func loadJobs(dir string) (map[string]job, error) {
	jobs := map[string]job{}
	for _, b := range cases {
		for _, name := range b.jobs {
			if name == readsAndCommits {
				continue
			}
			j, err := loadJob(dir, name)
			if err != nil {
				return nil, err
			}
			jobs[name] = j
		}
	}
	jobs[readsAndCommits] = jobs[writeFlush].replayingCommits()
	return jobs, nil
}

func (r *runner) run(ctx context.Context, selected []benchCase, contenders []*contender, out io.Writer) error {
	for _, c := range contenders {
		r.start(ctx, c)
	}
	if len(r.contenders) == 0 {
		return errors.Join(errors.New("no peer can run"), r.failures)
	}
	r.result.printConditions(out)
	for _, b := range selected {
		if ctx.Err() != nil {
			break
		}
		first, began := len(r.result.Rows), time.Now()
		r.measureCase(ctx, b)
		fmt.Fprintf(r.progress, "case %s took %.0f s\n", b.name, time.Since(began).Seconds())
		r.result.printFigures(out, r.result.Rows[first:])
	}
	for _, c := range slices.Backward(r.contenders) {
		r.stop(ctx, c)
	}
	return r.failures
}

// start starts a peer, or records why the run has to do without it.
func (r *runner) start(ctx context.Context, c *contender) {
	setup := r.result.Setup
	dir := filepath.Join(r.storage.dir, fmt.Sprint(setup.Replicas), c.name)
	c.disks = &disks{storage: r.storage, dir: dir}
	err := errors.Join(ctx.Err(), os.MkdirAll(dir, 0o700))
	if err == nil {
		c.info, err = c.Start(ctx, peer.Setup{Dir: dir, Replicas: setup.Replicas, Direct: setup.IOMode != "buffered", Disks: c.disks})
	}
	info := PeerInfo{Name: c.name, Info: c.info, Rival: isRival(c.Peer)}
	if err == nil {
		r.contenders = append(r.contenders, c)
	} else {
		info.Skipped = reason(err)
		r.fail(ctx, fmt.Errorf("starting %s: %w", c.name, err))
		r.stop(ctx, c)
	}
	r.result.Peers = append(r.result.Peers, info)
}

func (r *runner) stop(ctx context.Context, c *contender) {
	r.fail(ctx, c.Stop())
	r.failures = errors.Join(r.failures, c.disks.release())
}

// fail makes the run end with an error, unless err only follows from an interrupt or says that a
// peer lacks an ability.
func (r *runner) fail(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil && !errors.Is(err, errors.ErrUnsupported) {
		fmt.Fprintln(r.progress, "FAILED:", err)
		r.failures = errors.Join(r.failures, err)
	}
}

// reason is the report's text for an error that kept a peer from being measured.
func reason(err error) string {
	if errors.Is(err, errors.ErrUnsupported) {
		return err.Error()
	}
	line, _, _ := strings.Cut(err.Error(), "\n")
	return "FAILED: " + line
}

// newName returns a name for a volume or snapshot. It includes the process id, because a system
// that the user runs may hold the volumes of an earlier run.
func (r *runner) newName() string {
	r.names++
	return fmt.Sprintf("bench-%d-%d", os.Getpid(), r.names)
}
