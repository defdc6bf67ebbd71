package image

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
)

// preload is the progress of reading an image's extent maps.
type preload struct {
	start   sync.Once
	running atomic.Bool
	done    chan struct{}
}

// Preload makes the file system read the image's extent maps, so that no request waits for that.
// ErrUnavailable: ctx ended first. The loading then continues, and a later call waits for the rest.
func (i *Image) Preload(ctx context.Context) error {
	p := &i.loading
	p.start.Do(func() {
		p.done = make(chan struct{})
		p.running.Store(true)
		go func() {
			i.readExtentMaps()
			p.running.Store(false)
			close(p.done)
		}()
	})
	select {
	case <-p.done:
	case <-ctx.Done():
	}
	if p.running.Load() {
		return fmt.Errorf("%w: the disk is still reading the image's extent map: %w", block.ErrUnavailable, ctx.Err())
	}
	return nil
}

// readExtentMaps leaves errors to the requests that they affect.
func (i *Image) readExtentMaps() {
	if i.handle.Enter() != nil {
		return
	}
	defer i.handle.Leave()
	i.content.Preload()
}
