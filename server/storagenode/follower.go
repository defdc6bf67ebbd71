package storagenode

import (
	"context"
	"errors"
	"log/slog"
	"sync"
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

// followLeader passes the leader's events to the volumes while this server's data directory has a
// problem. Its own state may then stand still, and its primaries would miss detaches, resizes and
// snapshots. Events are only hints, so receiving one twice does no harm.
func (s *Server) followLeader(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, heartbeatInterval/4) {
		if address := s.control.eventSource(); address != "" {
			s.followAt(ctx, address)
		}
	}
}

// eventSource returns the leader's metadata address if this server needs its events, or else "".
func (p *controlPlane) eventSource() string {
	leader, _ := p.consensus.Leader()
	if leader == p.Node || p.consensus.Standing(p.Node).Problem == "" {
		return ""
	}
	return p.machine.View().Node(leader).GetMetadataAddress()
}

// followAt follows a server's events for as long as it is the eventSource.
func (s *Server) followAt(ctx context.Context, address string) {
	c, err := s.identity.dial(address)
	if err != nil {
		s.log.Debug("cannot follow the leader's events", "address", address, "err", err)
		return
	}
	defer c.Close()
	ctx, cancel := context.WithCancel(ctx)
	remote := s.follower.at(c)
	var running sync.WaitGroup
	running.Go(func() { remote.run(ctx) })
	wait.Until(ctx, heartbeatInterval/4, func() bool { return s.control.eventSource() != address })
	cancel()
	running.Wait()
}

// remoteFollower follows the leader's events, which are ahead of the local state. It learns of the
// grants that the local state lacks from the events: the event that makes a volume usable under a
// new primary names that node.
type remoteFollower struct {
	follower
	named map[block.VolumeID]bool // may have been granted to this node after the local state
}

// at returns a follower of another server's events.
func (f *follower) at(leader metapb.MetadataClient) *remoteFollower {
	r := &remoteFollower{follower: *f, named: map[block.VolumeID]bool{}}
	r.client = leader
	r.tracks = func(id block.VolumeID) bool { return r.named[id] || f.tracks(id) }
	return r
}

// run watches events until ctx ends. It continues from the local state, and lists the leader's
// volumes only if it has missed events.
func (r *remoteFollower) run(ctx context.Context) {
	err := apiclient.Watch(ctx, r.client, r.rescan(), r.event)
	for r.pauseAfter(ctx, err); ctx.Err() == nil; r.pauseAfter(ctx, err) {
		var from uint64
		err = apiclient.Retry(ctx, func() (err error) {
			from, err = r.list(ctx)
			return err
		})
		if err == nil {
			err = apiclient.Watch(ctx, r.client, from, r.event)
		}
	}
}

func (r *remoteFollower) event(e *metapb.Event) error {
	if id, ok := parseVolumeID(e.GetVolumeId()); ok {
		if e.GetType() == metadata.VolumeDeleted {
			delete(r.named, id)
		} else if e.GetNode() == r.node {
			r.named[id] = true
		}
	}
	return r.follower.event(e)
}

// list is like rescan, for the leader's state. It returns an index from before the listing.
func (r *remoteFollower) list(ctx context.Context) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	s, err := r.client.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return 0, err
	}
	clear(r.named)
	live := map[block.VolumeID]bool{}
	for _, snapshots := range []bool{false, true} {
		in := &metapb.ListVolumesRequest{Snapshots: snapshots, Health: true}
		if err := apiclient.VolumePages(ctx, r.client, in, func(page *metapb.ListVolumesResponse) { r.scanPage(page, live) }); err != nil {
			return 0, err
		}
	}
	for _, id := range r.tracked() {
		if live[id] {
			continue
		}
		v, err := r.client.LookupVolume(ctx, &metapb.LookupVolumeRequest{VolumeId: id.String()})
		if err != nil {
			return 0, err
		}
		if v.GetState() == metapb.LookupVolumeResponse_TOMBSTONE {
			r.changed(id)
			r.deleted(id)
		}
	}
	r.collect()
	return s.GetAppliedIndex(), nil
}

// scanPage reports this node's volumes on a page as changed, and adds all volumes to live.
func (r *remoteFollower) scanPage(page *metapb.ListVolumesResponse, live map[block.VolumeID]bool) {
	health := page.GetHealth()
	for i, v := range page.GetVolumes() {
		id, ok := parseVolumeID(v.GetId())
		if !ok {
			continue
		}
		live[id] = true
		if i < len(health) && health[i].GetPrimary() == r.node {
			r.named[id] = true
		}
		if r.tracks(id) {
			r.changed(id)
		}
	}
}
