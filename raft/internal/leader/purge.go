package leader

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// PurgeEvery is the period of the Purger.
	PurgeEvery = time.Second
	// maxDeleted limits the deleted volumes that a cluster retains.
	maxDeleted = 10_000
	// nearlyFull is the used fraction of a disk above which scheduled snapshots are purged too.
	nearlyFull = 0.96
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
	purgedAt map[string]time.Time // of the last purge for space, by disk
}

// Round is to be called every PurgeEvery.
func (p *Purger) Round(ctx context.Context) error {
	var deleted purgeableByDisk
	for _, d := range p.View().Disks() {
		if err := p.relieve(ctx, d, &deleted); err != nil {
			return err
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

// relieve purges the oldest deleted volumes on a disk that is above the high-water mark. One with
// snapshots frees little space without them, so it stays until the disk is nearly full.
func (p *Purger) relieve(ctx context.Context, d *metapb.Disk, deleted *purgeableByDisk) error {
	v, id := p.View(), d.GetId()
	if !placement.AboveHighWater(d) || !p.Nodes.Usable(v, d) || !p.Nodes.Usage.Known(id) || p.purgedWithin(id, freeingPause) {
		return nil
	}
	used := d.GetCapacity() - d.GetAvailable()
	for _, vol := range deleted.on(v, id) {
		limit := placement.HighWater
		if hasSnapshots(v, vol) {
			limit = nearlyFull
		}
		if float64(used) <= limit*float64(d.GetCapacity()) {
			continue
		}
		used -= p.Nodes.Usage.Used(vol.GetId(), id)
		if err := p.purgeForSpace(ctx, vol); err != nil {
			return err
		}
	}
	return nil
}

func hasSnapshots(v *metadata.View, vol *metapb.Volume) bool {
	return slices.ContainsFunc(v.Relatives(query.ID(vol.GetId())), func(id block.VolumeID) bool {
		return v.Volume(id).GetSnapshot() && v.Volume(id).GetSource().GetVolumeId() == vol.GetId()
	})
}

// MakeRoom purges all deleted volumes on the disk where a volume's write had no room. An empty id
// means the full disks that the volume could use. It reports whether a recent purge makes a retry
// worthwhile. That includes a disk which has room by now, because the refusal may be older.
func (p *Purger) MakeRoom(ctx context.Context, writer *metapb.Volume, disk string) (retry bool, _ error) {
	var deleted purgeableByDisk
	v := p.View()
	for _, d := range v.Disks() {
		if d.GetId() != disk && (disk != "" || !p.suits(v, d, writer)) {
			continue
		}
		if disk != "" || placement.AboveHighWater(d) || d.GetAvailable() < v.Cluster().GetExtentSize() {
			for _, vol := range deleted.on(p.View(), d.GetId()) {
				if err := p.purgeForSpace(ctx, vol); err != nil {
					return false, err
				}
			}
		}
		retry = retry || p.purgedWithin(d.GetId(), freeingLimit)
	}
	return retry, nil
}

// suits reports whether a disk could hold new data of a volume, if it had room.
func (p *Purger) suits(v *metadata.View, d *metapb.Disk, vol *metapb.Volume) bool {
	rack := query.RequiredRack(vol)
	return p.Nodes.Usable(v, d) && !placement.Leaves(d) && placement.OfType(d, vol.Wanted()) &&
		(rack == "" || v.Node(d.GetNode()).GetRack() == rack)
}

// purgeable returns the deleted volumes that no quorum recovery has put in doubt, the oldest first.
func purgeable(v *metadata.View) []*metapb.Volume {
	return slices.DeleteFunc(slices.Collect(v.Deleted()), func(vol *metapb.Volume) bool { return vol.GetDeletion().GetPurgeAt() == 0 })
}

// purgeableByDisk divides the result of purgeable among the disks that hold the volumes' data.
type purgeableByDisk struct {
	view  *metadata.View
	lists map[string][]*metapb.Volume
}

// on visits the deleted volumes once for each View, however many disks are full.
func (b *purgeableByDisk) on(v *metadata.View, disk string) []*metapb.Volume {
	if b.view != v {
		b.view, b.lists = v, map[string][]*metapb.Volume{}
		for _, vol := range purgeable(v) {
			for _, m := range v.Copies(query.ID(vol.GetId())) {
				b.lists[m.GetDiskId()] = append(b.lists[m.GetDiskId()], vol)
			}
		}
	}
	return b.lists[disk]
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
	for _, m := range replicas {
		p.purgedAt[m.GetDiskId()] = p.Clock()
	}
}

func (p *Purger) purgedWithin(disk string, period time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.Clock().Sub(p.purgedAt[disk]) < period
}
