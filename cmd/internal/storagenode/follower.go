package storagenode

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// follower passes metadata changes to this node's volume manager and disks.
type follower struct {
	client  metapb.MetadataClient
	changed func(block.VolumeID)
	deleted func(block.VolumeID)
	tracked func() []block.VolumeID            // volumes with state in this process
	granted func(disk string) []block.VolumeID // volumes on that disk whose primary is this node
	log     *slog.Logger
}

// run watches events until ctx ends. It rescans whenever it may have missed some.
func (f *follower) run(ctx context.Context) {
	for ctx.Err() == nil {
		var from uint64
		err := apiclient.Retry(ctx, func() (err error) {
			from, err = f.rescan(ctx)
			return err
		})
		if err == nil {
			err = apiclient.Watch(ctx, f.client, from, f.event)
		}
		if ctx.Err() == nil && !errors.Is(err, metapb.ErrIndexGone) {
			f.log.Error("watching metadata events failed; retrying", "err", err)
			wait.Sleep(ctx, apiclient.MaxRetryDelay)
		}
	}
}

// rescan reports every volume as changed, and reports tracked volumes that have been deleted. It
// returns an index from before the scan, from which to resume watching.
func (f *follower) rescan(ctx context.Context) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	s, err := f.client.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return 0, err
	}
	volumes, err := apiclient.ListVolumes(ctx, f.client, &metapb.ListVolumesRequest{})
	if err != nil {
		return 0, err
	}
	snapshots, err := apiclient.ListVolumes(ctx, f.client, &metapb.ListVolumesRequest{Snapshots: true})
	if err != nil {
		return 0, err
	}
	volumes = append(volumes, snapshots...)
	live := make(map[string]bool, len(volumes))
	for _, v := range volumes {
		live[v.GetId()] = true
		f.notify(f.changed, v.GetId())
	}
	for _, id := range f.tracked() {
		if live[id.String()] {
			continue
		}
		v, err := f.client.LookupVolume(ctx, &metapb.LookupVolumeRequest{VolumeId: id.String()})
		if err != nil {
			return 0, err
		}
		if v.GetState() == metapb.LookupVolumeResponse_TOMBSTONE {
			f.changed(id)
			f.deleted(id)
		}
	}
	return s.GetAppliedIndex(), nil
}

func (f *follower) event(e *metapb.Event) error {
	f.notify(f.changed, e.GetVolumeId())
	if e.GetVolumeId() == "" && e.GetDiskId() != "" && e.GetType() != metadata.DiskFull { // a disk that leaves or returns may give closed volumes work
		for _, id := range f.granted(e.GetDiskId()) {
			f.changed(id)
		}
	}
	// After an adoption, the collector runs only to stop reporting the volume as unknown.
	if e.GetType() == metadata.VolumeDeleted || e.GetType() == metadata.VolumeAdopted {
		f.notify(f.deleted, e.GetVolumeId())
	}
	return nil
}

// notify calls the callback if id is a volume id. Some events have none.
func (f *follower) notify(callback func(block.VolumeID), id string) {
	if u, err := block.ParseUUID(id); err == nil {
		callback(block.VolumeID{UUID: u})
	}
}
