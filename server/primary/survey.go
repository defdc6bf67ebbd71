package primary

import (
	"context"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/repair"
)

func (v *volume) survey(a core.Survey) {
	repair.Relate(a, v.core.Generation(), blockingDriver{v.m.cfg.Replicas, v}, func() {})
	var running sync.WaitGroup
	for _, rep := range a.Of {
		running.Go(func() {
			end := v.beginStep(rep)
			data := repair.FindData(v.ctx, a, v.core.Generation(), rep.Handle)
			end()
			v.event(func(c *core.Core) { c.Surveyed(a, rep, data) })
		})
	}
	running.Wait()
}

// blockingDriver makes the calls of a relation on its caller's goroutine.
type blockingDriver struct {
	repair.Lineage
	v *volume
}

func (d blockingDriver) Call(rep *core.Replica, do func(context.Context) error, then func(error)) {
	end := d.v.beginStep(rep)
	err := do(d.v.ctx)
	end()
	then(err)
}

func (d blockingDriver) ReadGroupMap(id block.VolumeID, group block.GroupIndex, then func(core.Map, error)) {
	m := d.v.m
	then(queued(d.v.ctx, m.queries, func(ctx context.Context) (core.Map, error) {
		return m.cfg.Metadata.ReadGroupMap(ctx, id, group)
	}))
}
