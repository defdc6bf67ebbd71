package primary

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/repair"
)

// check carries out a Check and reports its result.
func (v *volume) check(a core.Check) {
	began := time.Now()
	release := v.m.repairSlot(a.Sources[0], a.Targets[len(a.Targets)-1], !a.Turn.IsZero(), a.Resync)
	buf := repairBuffers.Get().(*[core.RepairStep]byte)
	k := repair.NewChecker(a, v.core.Generation(), rand.Uint64(), buf[:])
	v.runTask(k)
	repairBuffers.Put(buf)
	release()
	r := k.Result()
	if !a.Turn.IsZero() {
		v.m.endTurn(a.Turn, a.Op.Turn(), a.Length-r.Copied, max(r.Copied, r.Checked), time.Since(began))
	}
	v.event(func(c *core.Core) { c.Checked(a, r) })
}

func (v *volume) listStale(a core.ListStale) {
	end := v.beginStep(a.Replica)
	regions, err := a.Replica.Handle.Stale(v.ctx, v.core.Generation())
	end()
	v.event(func(c *core.Core) { c.StaleListed(a.Replica, regions, err) })
}

func (v *volume) reportScrub(a core.ReportScrub) {
	_, err := queued(v.ctx, v.m.commands, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, v.m.cfg.Metadata.ReportScrub(ctx, v.id, v.core.Generation(), a.Scrub)
	})
	v.event(func(c *core.Core) { c.ScrubReported(a, err) })
}
