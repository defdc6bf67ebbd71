package backup

import (
	"cmp"
	"context"
	"time"

	"golang.org/x/sync/semaphore"
)

const (
	defaultWorkers = 8  // tasks that a pipeline can always run; each holds one object, in two forms, in memory
	maxWindow      = 64 // tasks of one pipeline
	// spareTasks is the memory budget: all pipelines of a process together exceed their workers by so many tasks.
	spareTasks = 128
	// queueing is the latency at which a window stops growing, as a multiple of the latency without a queue.
	queueing = 2
)

var processBudget = semaphore.NewWeighted(spareTasks)

// pipeline runs a window of tasks at once, and completes them in order on its user's goroutine. With a
// window of one task, add is synchronous. After a task has failed, add and drain return its error.
type pipeline struct {
	ctx      context.Context
	cancel   context.CancelFunc
	window   window
	budget   *semaphore.Weighted
	borrowed int     // from the budget
	running  []*task // oldest first
	err      error
}

type task struct {
	complete func() error
	width    int // how many tasks could run when this one began
	done     chan struct{}
	took     time.Duration // valid once done is closed, like err
	err      error
}

func (r *Repository) newPipeline(ctx context.Context) *pipeline {
	p := &pipeline{window: window{floor: r.workers, size: r.workers}, budget: r.budget}
	p.ctx, p.cancel = context.WithCancel(ctx)
	return p
}

// add starts work, and returns when there is room for another task. Once the work and all earlier
// tasks have succeeded, add or drain calls complete. Either function may be nil.
func (p *pipeline) add(work func(context.Context) error, complete func() error) error {
	if err := cmp.Or(p.err, p.ctx.Err()); err != nil {
		return err
	}
	t := &task{complete: complete, width: p.window.floor + p.borrowed, done: make(chan struct{})}
	p.running = append(p.running, t)
	if began := time.Now(); work == nil {
		close(t.done)
	} else {
		go func() {
			defer close(t.done)
			t.err = work(p.ctx)
			t.took = time.Since(began)
		}()
	}
	wanted := p.window.size - p.window.floor
	for p.borrowed < wanted && p.budget.TryAcquire(1) {
		p.borrowed++
	}
	kept := min(p.borrowed, wanted)
	defer p.keep(kept)
	return p.shrink(p.window.floor + kept - 1)
}

// fetch is add for work whose result and error both go to its completion.
func (p *pipeline) fetch[T any](work func(context.Context) (T, error), complete func(T, error) error) error {
	var result T
	var err error
	return p.add(func(ctx context.Context) error {
		result, err = work(ctx)
		return nil
	}, func() error { return complete(result, err) })
}

// keep returns all but some borrowed tasks to the budget.
func (p *pipeline) keep(borrowed int) {
	p.budget.Release(int64(p.borrowed - borrowed))
	p.borrowed = borrowed
}

// drain completes all tasks.
func (p *pipeline) drain() error {
	defer p.keep(0)
	return p.shrink(0)
}

// drain completes all tasks of some pipelines, each of which may feed the later ones.
func drain(stages ...*pipeline) error {
	for _, p := range stages {
		if err := p.drain(); err != nil {
			return err
		}
	}
	return nil
}

func (p *pipeline) shrink(length int) error {
	for p.err == nil && len(p.running) > length {
		t := p.running[0]
		p.running[0], p.running = nil, p.running[1:]
		select {
		case <-t.done:
		default:
			p.window.waited = true
			<-t.done
		}
		p.window.observe(t.width, t.took)
		if p.err = t.err; p.err == nil && t.complete != nil {
			p.err = t.complete()
		}
	}
	return p.err
}

// stop cancels the remaining tasks, and waits for them.
func (p *pipeline) stop() {
	p.cancel()
	for _, t := range p.running {
		<-t.done
	}
	p.running = nil
	p.keep(0)
}

// window is the number of tasks that fills the path to a target without building a long queue. It
// follows the mean latency, because S3 answers a few requests very late even when it is idle.
type window struct {
	floor, size int
	base        time.Duration // the mean latency without a queue

	// These describe the present round, which lasts for size tasks.
	tasks, widths int
	took          time.Duration
	waited        bool // the pipeline's user has waited for a task, so a wider window could help
}

// observe records a task. By Little's law, width ÷ latency is the path's rate. The next size is the
// number of tasks that this rate completes in the tolerated latency.
func (w *window) observe(width int, took time.Duration) {
	if w.tasks, w.widths, w.took = w.tasks+1, w.widths+width, w.took+took; w.tasks < w.size {
		return
	}
	latency := max(w.took/time.Duration(w.tasks), 1)
	if w.widths == w.tasks*w.floor || latency < w.base { // at the floor, any queue is not of this window's making
		w.base = latency
	}
	size := int(queueing * float64(w.widths) / float64(w.tasks) * float64(w.base) / float64(latency))
	if !w.waited { // something else is the bottleneck, and may need the budget
		size = min(size, w.size/2)
	}
	*w = window{floor: w.floor, size: max(w.floor, min(size, maxWindow)), base: w.base}
}
