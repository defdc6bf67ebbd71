package main

import (
	"context"
	"errors"

	"golang.org/x/sync/errgroup"
)

// window is the counters just before the first request of a round, and just after the last.
type window struct{ before, after counters }

// run runs one round. fio is the only client, so the cost of a request is what the counters gain
// while requests flow, divided by the number of requests.
func (l load) run(ctx context.Context, j job) (Sample, error) {
	return l.runBeside(ctx, j, func() error { return nil })
}

// runBeside is run with an observer, which starts with the first request. fio stays connected until
// the observer returns.
func (l load) runBeside(ctx context.Context, j job, observe func() error) (Sample, error) {
	j, removeLog, err := j.withLog(l.size)
	defer removeLog()
	if err != nil {
		return Sample{}, err
	}
	g, err := newGates()
	defer g.close()
	if err != nil {
		return Sample{}, err
	}
	var w window
	var watcher errgroup.Group
	out, err := l.fio(ctx, j.gated(), g.files(), func(fio int) {
		watcher.Go(func() (err error) {
			defer g.close()
			w, err = l.watch(g, l.countJobs(j), fio, observe)
			return err
		})
	})
	g.close()
	var s Sample
	if err == nil {
		s, err = parseReport(out, l.writesPerRequest())
	}
	if err := errors.Join(err, watcher.Wait()); err != nil {
		return Sample{}, err
	}
	s.charge(w.before, w.after)
	s.chargeDevices(w.after.devices.since(w.before.devices), l.replicas)
	return s, nil
}

// watch leads the jobs of the process fio through the gates, and reads the counters at each.
func (l load) watch(g *gates, jobs, fio int, observe func() error) (w window, err error) {
	if err := g.start.await(jobs, gateTimeout); err != nil {
		return w, err
	}
	if w.before, err = l.readCounters(fio); err != nil {
		return w, err
	}
	var observer errgroup.Group
	observer.Go(observe)
	if err = g.start.open(jobs); err == nil {
		err = g.end.await(jobs, 0)
	}
	if err == nil {
		w.after, err = l.readCounters(fio)
	}
	if err := errors.Join(err, observer.Wait()); err != nil {
		return w, err
	}
	return w, g.end.open(jobs)
}
