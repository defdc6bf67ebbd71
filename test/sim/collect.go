package sim

import (
	"context"
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/replica"
)

// collect runs the garbage collector on a server's disks. Among other files it deletes those that
// an abandoned move left on its target.
func (s *server) collect() {
	for _, d := range s.host.disks {
		if d.store == nil || d.ended || s.host.dead || s.blind || s.cell.down {
			continue
		}
		d.store.CollectNow(context.Background())
		if d.check() {
			s.reopen(d)
		}
	}
}

// registry answers the garbage collector from the current metadata.
type registry struct{ *cell }

// Fate reports deleted volumes as live. Removing one waits for its operations in flight, and the
// simulation cannot block.
func (registry) Fate(context.Context, block.ClusterID, block.VolumeID) (replica.Fate, error) {
	return replica.Live, nil
}

func (r registry) Standing(_ context.Context, id block.VolumeID, disk block.DiskID) (block.Generation, bool, error) {
	v := r.state.View()
	member := slices.ContainsFunc(v.Members(id), func(m *metapb.Member) bool { return m.DiskId == disk.String() })
	return block.Generation(v.Grant(id).GetGeneration()), member, nil
}
