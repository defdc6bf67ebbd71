package storagenode

import (
	"context"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
