package process

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
)

// Gate is shut while a process is not ready.
type Gate struct{ missing atomic.Pointer[string] } // what it waits for; nil: nothing

func (g *Gate) WaitFor(what string) { g.missing.Store(&what) }

func (g *Gate) Open() { g.missing.Store(nil) }

func (g *Gate) Readiness() error {
	if what := g.missing.Load(); what != nil {
		return fmt.Errorf("%w: %s", block.ErrUnavailable, *what)
	}
	return nil
}

func (g *Gate) Stopping(context.Context) error {
	g.WaitFor("it is stopping")
	return nil
}
