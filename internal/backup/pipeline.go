package backup

import "context"

// pipeline runs a bounded number of tasks at once, and completes them in order on its user's
// goroutine. After an error, the user calls only stop.
type pipeline struct {
	ctx     context.Context
	cancel  context.CancelFunc
	limit   int
	running []task // oldest first
}

type task struct {
	result   chan error
	complete func() error
}

func newPipeline(ctx context.Context, limit int) *pipeline {
	p := &pipeline{limit: limit}
	p.ctx, p.cancel = context.WithCancel(ctx)
	return p
}

// add starts work. Once it and all earlier tasks have succeeded, a later add or drain calls
// complete. Either function may be nil.
func (p *pipeline) add(work func(context.Context) error, complete func() error) error {
	if err := p.shrink(p.limit - 1); err != nil {
		return err
	}
	if err := p.ctx.Err(); err != nil {
		return err
	}
	t := task{make(chan error, 1), complete}
	p.running = append(p.running, t)
	if work == nil {
		t.result <- nil
	} else {
		go func() { t.result <- work(p.ctx) }()
	}
	return nil
}

// drain completes all tasks.
func (p *pipeline) drain() error { return p.shrink(0) }

func (p *pipeline) shrink(length int) error {
	for len(p.running) > length {
		t := p.running[0]
		p.running = p.running[1:]
		err := <-t.result
		if err == nil && t.complete != nil {
			err = t.complete()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// stop cancels the remaining tasks, and waits for them.
func (p *pipeline) stop() {
	p.cancel()
	for _, t := range p.running {
		<-t.result
	}
	p.running = nil
}
