package schedule

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// slowClones is a world whose snapshots are ready only when a channel is closed.
type slowClones struct {
	*world
	ready chan struct{}
}

func (s slowClones) AwaitSnapshot(ctx context.Context, id string) (*metapb.Volume, error) {
	select {
	case <-s.ready:
		return s.world.AwaitSnapshot(ctx, id)
	case <-ctx.Done():
		return nil, block.ErrUnavailable
	}
}

func TestOnlyALargeVolumeMayTakeHoursForItsSnapshot(t *testing.T) {
	for size, fails := range map[int64]bool{200 << 30: true, 2000 << 30: false} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			slow := slowClones{w, make(chan struct{})}
			w.runner.Metadata = slow
			time.AfterFunc(2*time.Hour, func() { close(slow.ready) })
			vol := w.must(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
				Id: block.NewUUID().String(), Name: "db", Size: size,
				Policy: (&metapb.Policy{SnapshotSchedule: "24h"}).WithDefaults(w.state.View().Cluster()),
			}}})
			w.pass(0)
			w.pass(24 * time.Hour)
			if failure := w.stateOf(vol, snapshots).GetFailure(); (failure != nil) != fails {
				t.Errorf("%d GiB: the failure is %v", size>>30, failure)
			}
		})
	}
}
