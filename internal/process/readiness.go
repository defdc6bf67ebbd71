package process

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
)

// Gate tracks whether a process is ready. It is safe for concurrent use.
type Gate struct{ missing atomic.Pointer[string] } // why the process is not ready; nil: it is ready

// WaitFor marks the process as not ready, for the given reason.
func (g *Gate) WaitFor(what string) { g.missing.Store(&what) }

// Open marks the process as ready.
func (g *Gate) Open() { g.missing.Store(nil) }

// Readiness returns nil if the process is ready, otherwise the reason.
func (g *Gate) Readiness() error {
	if what := g.missing.Load(); what != nil {
		return fmt.Errorf("%w: %s", block.ErrUnavailable, *what)
	}
	return nil
}

// Stopping is the Stop function of the last startup step.
func (g *Gate) Stopping(context.Context) error {
	g.WaitFor("it is stopping")
	return nil
}
