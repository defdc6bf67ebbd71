package storagenode

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// follower passes metadata changes to this node's volume manager and disks. Each call of changed
// costs the leader a read, so the follower omits the volumes of other nodes.
//
// The local state may lag behind the leader's. The follower misses no grant, because the local state
// emits an event when it applies one.
type follower struct {
	client  metapb.MetadataClient
	node    string
	view    func() *metadata.View
	changed func(block.VolumeID)
	deleted func(block.VolumeID)
	collect func()                               // starts the disks' collectors
	examine func([]block.VolumeID)               // opens closed volumes, to find their damaged replicas
	check   func(block.DiskID, []block.VolumeID) // like examine; open volumes repair that disk's bad blocks
	tracks  func(block.VolumeID) bool            // the volume's changes matter, whatever its grant in view
	tracked func() []block.VolumeID              // volumes with state in this process
	granted func(disk string) []block.VolumeID   // volumes on that disk whose primary is this node
	log     *slog.Logger
}

// catchUpPoll is how often a starting server checks whether it has applied its registration.
const catchUpPoll = 20 * time.Millisecond

// followOwnState runs the follower until ctx ends. It starts when the local state includes this
// process's registration; an earlier state would show grants that have since gone to other nodes.
func (s *Server) followOwnState(ctx context.Context) {
	registered := func() bool { return s.machine.View().Node(s.Node).GetProcess() == s.process.String() }
	if wait.Until(ctx, catchUpPoll, registered) {
		s.follower.run(ctx)
	}
}

// run watches events until ctx ends. It rescans whenever it may have missed some.
func (f *follower) run(ctx context.Context) {
	for ctx.Err() == nil {
		f.pauseAfter(ctx, apiclient.Watch(ctx, f.client, f.rescan(), f.event))
	}
}

// pauseAfter logs the error that ended a watch and waits, unless the watch only missed events.
func (f *follower) pauseAfter(ctx context.Context, err error) {
	if ctx.Err() == nil && !errors.Is(err, metapb.ErrIndexGone) {
		f.log.Error("watching metadata events failed; retrying", "err", err)
		wait.Sleep(ctx, apiclient.MaxRetryDelay)
	}
}

// rescan reports this node's volumes in the local state as changed, and reports tracked volumes
// that have been deleted. It returns the index of that state, from which to resume watching.
func (f *follower) rescan() uint64 {
	view := f.view()
	for _, v := range view.Volumes(metadata.Position{}, 0) {
		if id, ok := parseVolumeID(v.GetId()); ok && f.concerns(view, id) {
			f.changed(id)
		}
	}
	for _, id := range f.tracked() {
		if _, gone := view.Tombstone(id); gone {
			f.changed(id)
			f.deleted(id)
		}
	}
	f.collect()
	return view.Index()
}

// concerns reports whether the volume manager must hear of a volume's changes.
func (f *follower) concerns(view *metadata.View, id block.VolumeID) bool {
	return view.Grant(id).GetNode() == f.node || f.tracks(id)
}

func (f *follower) event(e *metapb.Event) error {
	if e.GetVolumeId() == "" && e.GetDiskId() != "" && e.GetType() != metadata.DiskFull { // a disk that leaves or returns may give closed volumes work
		for _, id := range f.granted(e.GetDiskId()) {
			f.changed(id)
		}
	}
	id, ok := parseVolumeID(e.GetVolumeId())
	if !ok {
		return nil
	}
	if f.concerns(f.view(), id) {
		f.changed(id)
	}
	f.followDamage(id, e)
	// After an adoption, the collector runs only to stop reporting the volume as unknown.
	if e.GetType() == metadata.VolumeDeleted || e.GetType() == metadata.VolumeAdopted {
		f.deleted(id)
		f.collect()
	}
	return nil
}

// parseVolumeID reports whether text is a volume id. Some events have none.
func parseVolumeID(text string) (block.VolumeID, bool) {
	u, err := block.ParseUUID(text)
	return block.VolumeID{UUID: u}, err == nil
}
