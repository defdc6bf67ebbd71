package demo

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// moveTimeout bounds the move to the new server, which takes seconds on an idle machine.
const moveTimeout = 3 * time.Minute

func (t *tour) addServer(ctx context.Context) (string, error) {
	c := t.cluster.lastServer()
	return fmt.Sprintf("%s in a new rack, %s", c.name, c.rack), c.start(ctx)
}

// awaitMove only watches: the planner moves a replica to the new server on its own.
func (t *tour) awaitMove(ctx context.Context) (string, error) {
	lastServer, deadline := t.cluster.lastServer(), time.Now().Add(moveTimeout)
	for ; time.Now().Before(deadline); wait.Sleep(ctx, 100*time.Millisecond) {
		var v *metapb.GetVolumeResponse
		var disks *metapb.ListDisksResponse
		err := t.withClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
			if v, err = c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: t.volume.GetId()}}); err == nil {
				disks, err = c.ListDisks(ctx, &metapb.ListDisksRequest{})
			}
			return err
		})
		if err != nil {
			return "", err
		}
		left := slices.IndexFunc(t.cluster.initialServers(), func(c *child) bool { return !holdsReplica(v, c) })
		if left >= 0 && holdsReplica(v, lastServer) {
			_, err := t.verifyReplica(ctx, lastServer)
			return fmt.Sprintf("a replica moved there from %s; every byte matches", t.cluster[left].name), err
		}
		if v.GetMove() == nil && slices.ContainsFunc(disks.GetDisks(), t.exceedsHighWater) {
			return fmt.Sprintf("nothing moves: it would fill this file system beyond %.0f%%", 100*placement.HighWater), nil
		}
	}
	return "", fmt.Errorf("%w: no replica moved to %s within %v", block.ErrUnavailable, lastServer.name, moveTimeout)
}

// exceedsHighWater reports whether another replica would take a disk above the high-water mark,
// in which case the planner rightly leaves the data where it is.
func (t *tour) exceedsHighWater(d *metapb.Disk) bool {
	return float64(d.GetCapacity()-d.GetAvailable()+t.size) > placement.HighWater*float64(d.GetCapacity())
}

// holdsReplica reports whether a server has an in-sync replica with data.
func holdsReplica(v *metapb.GetVolumeResponse, s *child) bool {
	for i, p := range v.GetPlaces() {
		if p.GetNode() == s.name {
			return p.GetExtentGroups() > 0 && v.GetReplicas()[i].GetState() == metapb.Replica_IN
		}
	}
	return false
}
