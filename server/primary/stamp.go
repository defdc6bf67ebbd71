package primary

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/server/primary/core"
)

const (
	// A server commits at most one batch of stamps per witnessEvery, except for volumes that close.
	witnessEvery = time.Second
	witnessBatch = 256 // volumes
	// finalStampTimeout limits how long a close waits for the last stamp. Without it, the "behind"
	// bits stay set.
	finalStampTimeout = time.Second
)

// witness combines the stamps of all volumes of a server into few metadata commands.
type witness struct {
	metadata Metadata
	// Both are unbuffered, so reports are taken in order of arrival, and each volume has at most one
	// in each.
	routine, urgent chan testimony
}

// testimony is a report whose caller waits for the outcome.
type testimony struct {
	report core.ReportStamps
	done   chan error // capacity 1
}

func newWitness(m Metadata) *witness {
	return &witness{metadata: m, routine: make(chan testimony), urgent: make(chan testimony)}
}

// submit queues a report in routine or urgent, and waits until it is committed.
func submit(ctx context.Context, queue chan<- testimony, report core.ReportStamps) error {
	t := testimony{report, make(chan error, 1)}
	select {
	case queue <- t:
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case err := <-t.done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// run commits batches until ctx ends.
func (w *witness) run(ctx context.Context) {
	routine := w.routine // nil while routine reports must wait
	var rested <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case <-rested:
			routine = w.routine
		case first := <-w.urgent:
			w.commit(ctx, first, w.urgent)
		case first := <-routine:
			routine, rested = nil, time.After(witnessEvery)
			w.commit(ctx, first, w.routine)
		}
	}
}

// commit sends a report together with those that wait behind it.
func (w *witness) commit(ctx context.Context, first testimony, queue <-chan testimony) {
	batch, reports := []testimony{first}, []core.ReportStamps{first.report}
	for more := true; more && len(batch) < witnessBatch; {
		select {
		case t := <-queue:
			batch, reports = append(batch, t), append(reports, t.report)
		default:
			more = false
		}
	}
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	err := w.metadata.ReportStamps(ctx, reports)
	for _, t := range batch {
		t.done <- err
	}
}

// stampFinally stamps the replicas whose final sync had no error, and reports whether the metadata
// now dates the content of all of them.
func (v *volume) stampFinally(ctx context.Context, plan core.FinalSync, syncErrs []error) bool {
	if plan.Stamp == 0 {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, finalStampTimeout)
	defer cancel()
	errs := slices.Clone(syncErrs)
	var calls sync.WaitGroup
	for i, rep := range plan.Replicas {
		if errs[i] == nil {
			calls.Go(func() {
				errs[i] = v.await(ctx, func() error { return rep.Handle.StoreStamp(ctx, v.core.Generation(), plan.Stamp) })
			})
		}
	}
	calls.Wait()
	report := core.ReportStamps{Fence: core.Fence{Volume: v.id, Generation: v.core.Generation()}}
	for i, rep := range plan.Replicas {
		if errs[i] == nil {
			report.Replicas = append(report.Replicas, core.ReplicaStamp{Disk: rep.Disk, Stamp: plan.Stamp})
		}
	}
	return len(report.Replicas) > 0 && submit(ctx, v.m.witness.urgent, report) == nil && len(report.Replicas) == len(plan.Replicas)
}
