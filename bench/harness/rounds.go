package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

// inTurn returns the order of a round. Each round starts one position later than the last, so that
// no peer always follows the same event, such as a fill or a pause.
func inTurn[T any](order []T, round int) []T {
	if len(order) == 0 {
		return nil
	}
	first := round % len(order)
	return slices.Concat(order[first:], order[:first])
}

// trial is one job of one case, and its results so far.
type trial struct {
	benchCase
	job job
	row *Row
}

// measureCase measures all jobs of a case. A peer that fails drops out of the case, and the others
// continue.
func (r *runner) measureCase(ctx context.Context, b benchCase) {
	var trials []trial
	for _, name := range b.jobs {
		trials = append(trials, trial{b, r.jobs[name], r.result.addRow(b, name)})
	}
	if err := r.checkMemory(b); err != nil {
		for _, c := range r.contenders {
			r.drop(ctx, c, err, trials...)
		}
		return
	}
	if b.state.consumed() {
		for _, t := range trials {
			r.measureOnNewVolumes(ctx, t)
		}
		return
	}
	var subjects []*subject
	for _, c := range r.contenders {
		s, err := r.prepare(ctx, b, c)
		subjects = append(subjects, s)
		r.drop(ctx, c, err, trials...)
	}
	for _, t := range trials {
		r.measureOnSameVolumes(ctx, t, subjects)
	}
	var releases errgroup.Group
	for _, s := range subjects {
		releases.Go(func() error { return s.release(ctx) })
	}
	r.fail(ctx, releases.Wait())
}

func (r *runner) roundsOf(b benchCase) int {
	if b.slow {
		return r.slowRounds
	}
	return r.rounds
}

// measureOnNewVolumes gives every round its own volume. Only one exists at a time.
func (r *runner) measureOnNewVolumes(ctx context.Context, t trial) {
	for round := range r.roundsOf(t.benchCase) {
		for _, c := range inTurn(r.contenders, round) {
			if ctx.Err() != nil || t.row.dropped(c.name) {
				continue
			}
			s, err := r.prepare(ctx, t.benchCase, c)
			if err == nil {
				err = r.measureRound(ctx, t, s, round, nil)
			}
			r.drop(ctx, c, err, t)
			r.fail(ctx, s.release(ctx))
		}
	}
}

func (r *runner) measureOnSameVolumes(ctx context.Context, t trial, subjects []*subject) {
	each := func(round int, f func(*subject) error) {
		for _, s := range inTurn(subjects, round) {
			if ctx.Err() == nil && !t.row.dropped(s.name) {
				r.drop(ctx, s.contender, f(s), t)
			}
		}
	}
	for round := range r.roundsOf(t.benchCase) {
		hot := map[*subject]*Sample{}
		if t.state == idle {
			each(round, func(s *subject) (err error) {
				hot[s], err = r.measureHot(ctx, t, s)
				return err
			})
			r.pause(ctx)
		}
		each(round, func(s *subject) error { return r.measureRound(ctx, t, s, round, hot[s]) })
	}
	if r.calls && t.state != idle {
		each(0, func(s *subject) (err error) {
			if len(s.pids()) == 0 {
				return nil
			}
			if err = r.renewSnapshots(ctx, t.benchCase, s); err == nil {
				t.row.Peers[s.name].CallsPerRequest, err = s.countCalls(ctx, t.job.lasting(t.length))
			}
			return err
		})
	}
}

// pause lets all peers idle at the same time.
func (r *runner) pause(ctx context.Context) {
	fmt.Fprintf(r.progress, "idle for %v\n", r.idle)
	select {
	case <-time.After(r.idle):
	case <-ctx.Done():
	}
}

// timed returns the trial's job with its length.
//
// After a pause, a system may pay once for each region that it writes. A long round would hide
// that, so the round has one write per MiB of volume, of which 63 % are the first to their MiB.
func (t trial) timed() job {
	if t.state == idle {
		return t.job.counting(t.size / mib)
	}
	return t.job.lasting(t.length)
}

// measureHot measures the job on a volume that is in use, before a pause or a snapshot.
func (r *runner) measureHot(ctx context.Context, t trial, s *subject) (*Sample, error) {
	const warmUpWritesPerMiB = 8
	if _, err := s.run(ctx, r.jobs[writeDepth32].counting(warmUpWritesPerMiB*t.size/mib)); err != nil {
		return nil, err
	}
	t.length = min(t.length, usualLength)
	sample, err := s.run(ctx, t.timed())
	return &sample, err
}

// measureRound measures and records one round. All peers get the same offsets.
func (r *runner) measureRound(ctx context.Context, t trial, s *subject, round int, hot *Sample) (err error) {
	measure := func() (Sample, error) {
		sample, err := s.runBeside(ctx, t.timed().seeded(round+1), func() error {
			if r.profiles == "" {
				return nil
			}
			name := fmt.Sprintf("%s-%s-%s-%s-%d", r.result.Setup.name(), t.name, t.row.Job, s.name, round+1)
			return s.profile(ctx, filepath.Join(r.profiles, name), t.length)
		})
		return sample, errors.Join(err, s.check(ctx))
	}
	if err := r.renewSnapshots(ctx, t.benchCase, s); err != nil {
		return err
	}
	var sample Sample
	if t.state != snapshotted {
		sample, err = measure()
	} else if hot, err = r.measureHot(ctx, t, s); err == nil {
		sample, err = r.afterSnapshot(ctx, s, measure)
	}
	if err != nil {
		return err
	}
	sample.Hot = hot
	samples := t.row.Peers[s.name]
	samples.Rounds = append(samples.Rounds, sample)
	fmt.Fprintf(r.progress, "%-13s %-20s round %d %-9s %7.0f IOPS, p50 %6.0f µs, CPU %6.1f µs%s\n", t.name, t.row.Job,
		round+1, s.name, sample.IOPS, sample.P50Micros, sample.CPUMicros, sample.warning(r.result.Setup))
	return r.save()
}

// drop records that a peer cannot continue with some trials, unless err is nil or an interrupt.
func (r *runner) drop(ctx context.Context, c *contender, err error, trials ...trial) {
	if err == nil || ctx.Err() != nil {
		return
	}
	for _, t := range trials {
		t.row.Peers[c.name].Skipped = reason(err)
	}
	r.fail(ctx, fmt.Errorf("case %s, %s: %w", trials[0].name, c.name, err))
}
