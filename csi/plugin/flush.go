package plugin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// flusher writes out this node's cache of a volume when the leader is about to clone it. See
// "Flushing" in raft/metadata/CLONES.md. Nothing waits for its goroutines, because a flush of a
// device without a server does not return.
type flusher struct {
	api   metapb.MetadataClient
	node  string
	flush func(context.Context, block.VolumeID) error
	log   *slog.Logger

	mu     sync.Mutex
	newest map[block.VolumeID]uint64 // the index of the last request, while a flush runs
}

func (p *Plugin) flusher() *flusher {
	return &flusher{api: p.client, node: p.Node, flush: p.Devices.flush, log: p.log, newest: map[block.VolumeID]uint64{}}
}

// request starts a flush and does not block. A running flush may miss later writes, so the requests
// that arrive meanwhile share one more.
func (f *flusher) request(ctx context.Context, id block.VolumeID, index uint64) {
	go f.report(ctx, id, index, nil)
	f.mu.Lock()
	defer f.mu.Unlock()
	_, running := f.newest[id]
	if f.newest[id] = index; !running {
		go f.run(ctx, id, index)
	}
}

func (f *flusher) run(ctx context.Context, id block.VolumeID, index uint64) {
	for more := true; more; index, more = f.next(id, index) {
		outcome := &metapb.Flush{}
		if err := f.flush(ctx, id); err != nil {
			f.log.Warn("cannot flush a volume for a snapshot or clone", "volume_id", id, "err", err)
			outcome.Problem = metapb.TruncateText(err.Error())
		}
		f.report(ctx, id, index, outcome)
	}
}

// next returns the request that has arrived after the one with the index done, if any.
func (f *flusher) next(id block.VolumeID, done uint64) (index uint64, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if index = f.newest[id]; index == done {
		delete(f.newest, id)
	}
	return index, index != done
}

func (f *flusher) report(ctx context.Context, id block.VolumeID, index uint64, outcome *metapb.Flush) {
	call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	_, err := f.api.ReportFlush(call, &metapb.ReportFlushRequest{VolumeId: id.String(), Node: f.node, Index: index, Outcome: outcome})
	if err != nil && ctx.Err() == nil {
		f.log.Warn("cannot answer a request to flush a volume", "volume_id", id, "err", err)
	}
}

// flush writes out the caches of a volume's NFS mount and of its device, if it has them.
func (d *Devices) flush(ctx context.Context, id block.VolumeID) error {
	if shares := d.shares.Load(); shares != nil {
		if err := shares.Flush(id); err != nil {
			return err
		}
	}
	device, err := d.Attacher.Find(ctx, id)
	switch {
	case errors.Is(err, block.ErrNotFound):
		return nil
	case err != nil:
		return err
	case device.Condition.State == node.Failed:
		return fmt.Errorf("%w: %s has failed: %s", block.ErrIO, device.Path, device.Condition.Message)
	}
	return mount.NewLinux().Flush(device.Path)
}
