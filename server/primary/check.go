package primary

import (
	"context"
	"math/rand/v2"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/member"
)

// maxCheckCalls limits the concurrent calls of one check.
const maxCheckCalls = 8

// check carries out a Check and reports its result.
func (v *volume) check(a core.Check) {
	began := time.Now()
	release := v.m.repairSlot(diskPair{a.Sources[0].Disk, a.Targets[len(a.Targets)-1].Disk, !a.Turn.IsZero()})
	buf := repairBuffers.Get().(*[core.RepairStep]byte)
	k := NewChecker(a, v.core.Generation(), rand.Uint64(), buf[:])
	for calls := k.Next(); len(calls) > 0; calls = k.Next() {
		for i, err := range v.runCalls(calls) {
			if err != nil {
				k.Failed(calls[i], err)
			}
		}
	}
	repairBuffers.Put(buf)
	release()
	r := k.Result()
	if !a.Turn.IsZero() {
		v.m.endTurn(a.Turn, a.Op.Turn(), a.Length-r.Copied, max(r.Copied, r.Checked), time.Since(began))
	}
	v.event(func(c *core.Core) { c.Checked(a, r) })
}

func (v *volume) runCalls(calls []CheckCall) []error {
	errs := make([]error, len(calls))
	var running errgroup.Group
	running.SetLimit(maxCheckCalls)
	for i, call := range calls {
		running.Go(func() error {
			defer v.beginStep(call.Copy)()
			errs[i] = call.Do(v.ctx)
			return nil
		})
	}
	_ = running.Wait() // the errors are in errs
	return errs
}

func (v *volume) listStale(a core.ListStale) {
	var regions []block.ExtentMarks
	err := v.runCalls([]CheckCall{verifierCall(a.Copy, CheckInspects, func(ctx context.Context, replica member.Replica) (err error) {
		regions, err = replica.Stale(ctx, v.core.Generation())
		return err
	})})[0]
	v.event(func(c *core.Core) { c.StaleListed(a.Copy, regions, err) })
}

func (v *volume) reportScrub(a core.ReportScrub) {
	_, err := queued(v.ctx, v.m.commands, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, v.m.cfg.Metadata.ReportScrub(ctx, v.id, v.core.Generation(), a.Scrub)
	})
	v.event(func(c *core.Core) { c.ScrubReported(a, err) })
}
