package controller

import (
	"context"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/text"
)

const (
	// taskTimeout is how long a call waits for a task. The sidecars give up after 10 s or more.
	taskTimeout = 3 * time.Second
	// resultLifetime is how long a result waits for the next call. The sidecars retry within 5 minutes.
	resultLifetime = 10 * time.Minute
)

// tasks runs work on backup targets, which can take longer than a CSI call may. A repeated call
// collects the result. All such work is safe to repeat, so nothing has to survive a restart.
type tasks struct {
	mu    sync.Mutex
	byKey map[string]*task
}

type task struct {
	cancel  context.CancelFunc
	done    chan struct{}
	records []backup.Backup
	err     error
}

type taskFunc func(context.Context) ([]backup.Backup, error)

// start returns the task of a key, and whether this call has started it.
func (ts *tasks) start(ctx context.Context, key string, work taskFunc) (t *task, started bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if t := ts.byKey[key]; t != nil {
		return t, false
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	t = &task{cancel: cancel, done: make(chan struct{})}
	if ts.byKey == nil {
		ts.byKey = map[string]*task{}
	}
	ts.byKey[key] = t
	go func() {
		defer close(t.done)
		defer cancel()
		t.records, t.err = work(ctx)
		time.AfterFunc(resultLifetime, func() { ts.forget(key, t) })
	}()
	return t, true
}

// ended waits a short time for the task, and reports whether it has ended.
func (t *task) ended(ctx context.Context) bool {
	select {
	case <-t.done:
		return true
	case <-time.After(taskTimeout):
	case <-ctx.Done():
	}
	return false
}

func (ts *tasks) forget(key string, t *task) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if ts.byKey[key] == t {
		delete(ts.byKey, key)
	}
}

// await starts or joins a task, and returns its result or ErrPending. The key describes the work.
func (ts *tasks) await(ctx context.Context, key string, work taskFunc) ([]backup.Backup, error) {
	t, _ := ts.start(ctx, key, work)
	if !t.ended(ctx) {
		return nil, text.Error(driver.ErrPending, "still "+key)
	}
	ts.forget(key, t)
	return t.records, t.err
}

// stop ends the task of a key, if there is one.
func (ts *tasks) stop(key string) {
	ts.mu.Lock()
	t := ts.byKey[key]
	delete(ts.byKey, key)
	ts.mu.Unlock()
	if t != nil {
		t.cancel()
		<-t.done
	}
}
