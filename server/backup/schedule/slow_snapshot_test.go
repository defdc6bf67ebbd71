package schedule

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// endlessClones is a world whose snapshots never become ready.
type endlessClones struct {
	*world
	begin func()
}

func (e endlessClones) AwaitSnapshot(ctx context.Context, _ string) (*metapb.Volume, error) {
	e.begin()
	<-ctx.Done()
	return nil, block.ErrUnavailable
}

// asPrimary commits a command of a volume's first primary.
func (w *world) asPrimary(id string, c *metapb.FencedCommand) {
	c.Fence = &metapb.Fence{VolumeId: id, Generation: 1, Version: jobs.VolumeOf(w.state.View(), id).GetVersion()}
	w.must(&metapb.Command{Kind: &metapb.Command_Fenced{Fenced: c}})
}

// addServed creates a volume that has a primary, so that its snapshots stay pending.
func (w *world) addServed(size int64, p *metapb.Policy) string {
	id, v := block.NewUUID().String(), w.state.View()
	w.must(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
		Id: id, Name: "db-" + id, Size: size, Policy: p.WithDefaults(v.Cluster()),
	}}})
	w.must(&metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{
		VolumeId: id, Node: "n1", Process: v.Node("n1").GetProcess(),
	}}})
	w.asPrimary(id, &metapb.FencedCommand{Kind: &metapb.FencedCommand_Takeover{Takeover: &metapb.Takeover{}}})
	return id
}

func TestWaitForASnapshotFollowsTheWorkAhead(t *testing.T) {
	for name, c := range map[string]struct {
		gib             int64
		attempts        uint64
		queued, grouped bool
		hours           int
	}{
		"small":     {gib: 240, attempts: 1, hours: 1},
		"large":     {gib: 2400, attempts: 1, hours: 10},
		"not begun": {gib: 2400},
		"failing":   {gib: 2400, attempts: maxCloneAttempts + 1},
		"queued":    {gib: 2400, attempts: 1, queued: true, hours: 20},
		"group":     {gib: 2400, attempts: 1, grouped: true, hours: 20},
	} {
		synctest.Test(t, func(t *testing.T) {
			w, policy, take := newWorld(t), &metapb.Policy{SnapshotSchedule: "24h"}, &metapb.TakeClone{Generation: c.attempts}
			if c.grouped {
				policy.ScheduleGroup, take.Attempt = "g", 1
				w.addServed(c.gib<<30, policy)
			}
			id := w.addServed(c.gib<<30, policy)
			if c.queued {
				w.must(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
					Id: block.NewUUID().String(), Name: "ahead", Source: id, Snapshot: true,
					Policy: new(metapb.Policy).WithDefaults(w.state.View().Cluster()),
				}}})
			}
			w.runner.Metadata = endlessClones{w, sync.OnceFunc(func() {
				if take.VolumeId = jobs.VolumeOf(w.state.View(), id).GetPendingClones()[0]; c.attempts > 0 {
					w.asPrimary(id, &metapb.FencedCommand{Kind: &metapb.FencedCommand_TakeClone{TakeClone: take}})
				}
			})}
			w.pass(0)
			w.skip(24 * time.Hour)
			began := time.Now()
			w.runner.attempt(t.Context(), snapshots, jobs.VolumeOf(w.state.View(), id))
			if waited := time.Since(began); int(waited.Hours()) != c.hours {
				t.Errorf("%s: the job waited for %v, want %d hours", name, waited, c.hours)
			}
		})
	}
}
