package sim

import (
	"context"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica"
)

// collect runs the garbage collector on a server's disks. Among other files it deletes those that
// an abandoned move left on its target. It also tidies the logs of snapshots.
func (s *server) collect() {
	for _, d := range s.host.disks {
		if !d.isOpen() || s.blind || s.control.down {
			continue
		}
		d.posted.finish()
		d.store.CollectNow(context.Background())
		d.reopenIfEnded()
	}
}

// registry answers the garbage collector from the current metadata.
type registry struct{ *controlPlane }

func (r registry) Fate(_ context.Context, _ block.ClusterID, id block.VolumeID) (replica.Fate, error) {
	if _, deleted := r.state.View().Tombstone(id); deleted {
		return replica.Tombstone, nil
	}
	return replica.Live, nil
}

func (r registry) Standing(_ context.Context, id block.VolumeID, disk block.DiskID) (block.Generation, bool, error) {
	v := r.state.View()
	hasReplica := slices.ContainsFunc(v.ReplicaRecords(id), func(m *metapb.Replica) bool { return m.DiskId == disk.String() })
	return block.Generation(v.Grant(id).GetGeneration()), hasReplica, nil
}

func (r registry) RevertedIn(_ context.Context, id block.VolumeID) (block.Generation, error) {
	return block.Generation(r.state.View().Volume(id).GetRevert().GetGeneration()), nil
}
