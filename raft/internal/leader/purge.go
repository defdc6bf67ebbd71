package leader

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

const (
	// PurgeEvery is the period of the Purger.
	PurgeEvery = time.Second
	// maxDeleted limits the deleted volumes that a cluster retains.
	maxDeleted = 10_000
	// freeingPause is how long a disk gets to free purged volumes before it loses more.
	freeingPause = 10 * time.Second
	// freeingLimit is how long a write waits for a disk to free them.
	freeingLimit = time.Minute
)

// Purger removes deleted volumes when their retention period ends or their space is needed; see
// raft/metadata/UNDELETE.md. It is safe for concurrent use.
type Purger struct {
	Env

	mu       sync.Mutex
	purgedAt map[string]time.Time // of the last purge for space, by disk; "" stands for any disk
}

// Round is to be called every PurgeEvery.
func (p *Purger) Round(ctx context.Context) error {
	for _, d := range p.View().Disks() {
		if !placement.AboveHighWater(d) || !p.Nodes.Usable(p.View(), d) || p.purgedWithin(d.GetId(), freeingPause) {
			continue
		}
		excess := d.GetCapacity() - d.GetAvailable() - int64(placement.HighWater*float64(d.GetCapacity()))
		for _, vol := range purgeableOn(p.View(), d.GetId()) {
			excess -= p.Nodes.Usage.Used(vol.GetId(), d.GetId())
			if err := p.purgeForSpace(ctx, vol); err != nil {
				return err
			}
			if excess < 0 {
				break
			}
		}
	}
	list := purgeable(p.View())
	for i, vol := range list {
		if len(list)-i > maxDeleted || vol.GetDeletion().GetPurgeAt() <= p.Clock().UnixNano() {
			if err := p.purge(ctx, vol, false); err != nil {
				return err
			}
		}
	}
	return nil
}

// MakeRoom purges the deleted volumes on a disk where a write has no room, or on all disks if the id
// is empty. It reports whether space is about to be freed there.
func (p *Purger) MakeRoom(ctx context.Context, disk string) (bool, error) {
	for _, vol := range purgeableOn(p.View(), disk) {
		if err := p.purgeForSpace(ctx, vol); err != nil {
			return false, err
		}
	}
	return p.purgedWithin(disk, freeingLimit), nil
}

// purgeable returns the deleted volumes that no quorum recovery has put in doubt, the oldest first.
func purgeable(v *metadata.View) []*metapb.Volume {
	list := slices.SortedFunc(v.Deleted(), func(a, b *metapb.Volume) int {
		return cmp.Compare(a.GetDeletion().GetDeletedAt(), b.GetDeletion().GetDeletedAt())
	})
	return slices.DeleteFunc(list, func(vol *metapb.Volume) bool { return vol.GetDeletion().GetPurgeAt() == 0 })
}

// purgeableOn is like purgeable, for the volumes with data on a disk, or on any if the id is empty.
func purgeableOn(v *metadata.View, disk string) []*metapb.Volume {
	return slices.DeleteFunc(purgeable(v), func(vol *metapb.Volume) bool {
		return !slices.ContainsFunc(v.Copies(query.ID(vol.GetId())), func(m *metapb.Member) bool { return disk == "" || m.GetDiskId() == disk })
	})
}

func (p *Purger) purgeForSpace(ctx context.Context, vol *metapb.Volume) error {
	p.Log.Warn("purging a deleted volume early, because a disk needs its space", "volume_id", vol.GetId())
	p.expectSpace(p.View().Copies(query.ID(vol.GetId()))) // first, so that a concurrent MakeRoom sees one or the other
	return p.purge(ctx, vol, true)
}

func (p *Purger) purge(ctx context.Context, vol *metapb.Volume, withSnapshots bool) error {
	c := &metapb.PurgeVolumeRequest{VolumeId: vol.GetId(), DeletedAt: vol.GetDeletion().GetDeletedAt(), WithSnapshots: withSnapshots}
	_, err := p.Propose(ctx, &metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_Purge{Purge: c}}}})
	return err
}

func (p *Purger) expectSpace(replicas []*metapb.Member) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.purgedAt == nil {
		p.purgedAt = map[string]time.Time{}
	}
	p.purgedAt[""] = p.Clock()
	for _, m := range replicas {
		p.purgedAt[m.GetDiskId()] = p.Clock()
	}
}

func (p *Purger) purgedWithin(disk string, period time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.Clock().Sub(p.purgedAt[disk]) < period
}
