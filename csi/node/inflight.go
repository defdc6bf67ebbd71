package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"slices"
	"strings"
	"sync"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
)

// flights runs one operation at a time per volume. Each has its own goroutine, because it may
// outlive its callers.
type flights struct {
	log *slog.Logger

	mu     sync.Mutex
	closed bool
	now    map[string]*flight // by volume id
}

// flight is an operation in progress, shared by identical calls.
type flight struct {
	ctx    context.Context // ends when every caller has left and the work is not committed
	cancel context.CancelFunc
	all    *flights
	volume string
	call   string        // stage, publish, …
	key    string        // equal for identical requests
	done   chan struct{} // closed on completion, after err is set
	err    error

	// Under flights.mu.
	callers   int
	committed bool // runs to completion even if no caller waits
	given     bool // cancelled
}

// do runs work as the volume's operation, or joins an identical one, and returns its result. If ctx
// ends first, it returns driver.ErrPending if it was still waiting for another operation, and
// otherwise ctx's error.
func (fs *flights) do(ctx context.Context, volume, call, key string, work func(*flight) error) error {
	for {
		f, joined, err := fs.enter(volume, call, key, work)
		if err != nil {
			return err
		}
		if joined {
			return f.wait(ctx)
		}
		select {
		case <-f.done:
		case <-ctx.Done():
			return fmt.Errorf("%w: %s of volume %s has not finished yet: retry later", driver.ErrPending, f.call, volume)
		}
	}
}

// enter returns the volume's operation, starting one if needed, and whether the caller has joined
// it.
func (fs *flights) enter(volume, call, key string, work func(*flight) error) (*flight, bool, error) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if fs.closed {
		return nil, false, fmt.Errorf("%w: the node plugin is stopping: retry later", block.ErrShutdown)
	}
	f := fs.now[volume]
	if f == nil {
		f = &flight{all: fs, volume: volume, call: call, key: key, done: make(chan struct{})}
		f.ctx, f.cancel = context.WithCancel(context.Background())
		fs.now[volume] = f
		go f.run(work)
	}
	joined := f.key == key && !f.given
	if joined {
		f.callers++
	}
	return f, joined, nil
}

func (f *flight) run(work func(*flight) error) {
	defer func() {
		if p := recover(); p != nil { // a panic fails only this call
			f.err = fmt.Errorf("%s of volume %s panicked: see the plugin's log for details", f.call, f.volume)
			f.all.log.Error("a call panicked", "call", f.call, "volume_id", f.volume, "panic", fmt.Sprint(p), "stack", string(debug.Stack()))
		}
		f.cancel()
		f.all.mu.Lock()
		delete(f.all.now, f.volume)
		alone := f.callers == 0
		f.all.mu.Unlock()
		if alone { // no caller is left to report the outcome
			f.all.log.Info("a call finished after its callers stopped waiting", "call", f.call, "volume_id", f.volume, "err", f.err)
		}
		close(f.done)
	}()
	f.err = work(f)
}

func (f *flight) wait(ctx context.Context) error {
	select {
	case <-f.done:
		return f.err
	case <-ctx.Done():
	}
	f.all.mu.Lock()
	defer f.all.mu.Unlock()
	select {
	case <-f.done:
		return f.err
	default:
	}
	f.callers--
	if f.callers == 0 && !f.committed {
		f.give()
		return fmt.Errorf("%w: %s of volume %s was abandoned", ctx.Err(), f.call, f.volume)
	}
	return fmt.Errorf("%w: %s of volume %s is still running: retry the call", ctx.Err(), f.call, f.volume)
}

// give cancels the flight. Called with all.mu held.
func (f *flight) give() {
	f.given = true
	f.cancel()
}

// commit makes the work uncancellable. An error means that it was already cancelled and must be
// rolled back.
func (f *flight) commit() error {
	f.all.mu.Lock()
	defer f.all.mu.Unlock()
	if f.given {
		return fmt.Errorf("%w: %s of volume %s was abandoned", context.Canceled, f.call, f.volume)
	}
	f.committed = true
	return nil
}

// close rejects new flights, cancels uncommitted ones, and waits.
func (fs *flights) close(ctx context.Context) error {
	fs.mu.Lock()
	fs.closed = true
	var left []*flight
	for _, f := range fs.now {
		if !f.committed {
			f.give()
		}
		left = append(left, f)
	}
	fs.mu.Unlock()
	var late []string
	for _, f := range left {
		select {
		case <-f.done:
		case <-ctx.Done():
			late = append(late, f.call+" of "+f.volume)
		}
	}
	if len(late) > 0 {
		slices.Sort(late)
		return fmt.Errorf("%w: calls still in progress, left for the next plugin process: %s", block.ErrUnavailable, strings.Join(late, ", "))
	}
	return nil
}

func isNotFound(err error) bool { return errors.Is(err, block.ErrNotFound) }
