package backup

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	dirTimeout  = 2 * time.Minute // of one call
	maxDirCalls = 64              // threads that one hung directory can hold
)

// gate lets callers abandon calls to a directory that hangs. Nothing can interrupt such a call, so
// its goroutine keeps a slot until the file system answers.
type gate struct {
	dir     string
	slots   chan struct{}
	timeout time.Duration
}

// dirSlots maps a directory to its slots. It belongs to the process, as the blocked threads do:
// they outlast the Repository, and every retry of a job opens a new one.
var dirSlots sync.Map

func gateOf(dir string) gate {
	slots, _ := dirSlots.LoadOrStore(dir, make(chan struct{}, maxDirCalls))
	return gate{dir, slots.(chan struct{}), dirTimeout}
}

// run returns the result of call. After an error, call may still be running, so the caller must not
// read what it writes.
func (g gate) run(ctx context.Context, call func(context.Context) error) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	limited, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()
	select {
	case g.slots <- struct{}{}:
		done := make(chan error, 1)
		go func() {
			err := call(limited)
			<-g.slots
			done <- err
		}()
		select {
		case err := <-done:
			if err == nil || limited.Err() == nil {
				return err
			}
		case <-limited.Done():
		}
	case <-limited.Done():
	}
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("waiting for %s: %w", g.dir, err)
	}
	return fmt.Errorf("%w: %s has not answered for %v; check its file system, and the server of a share", block.ErrUnavailable, g.dir, g.timeout)
}
