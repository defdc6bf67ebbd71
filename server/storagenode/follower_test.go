package storagenode

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// followed is the state of a cluster of the nodes "here" and "there", with a follower on "here".
type followed struct {
	*follower
	t       *testing.T
	state   *metadata.State
	names   map[block.VolumeID]string
	open    map[block.VolumeID]bool // on "here"
	reports []string                // since the last expect
}

func newFollowed(t *testing.T) *followed {
	c := &followed{t: t, state: metadata.New(), names: map[block.VolumeID]string{}, open: map[block.VolumeID]bool{}}
	c.follower = &follower{
		node: "here", view: c.state.View, log: slog.New(slog.DiscardHandler), collect: func() {},
		changed: func(id block.VolumeID) { c.reports = append(c.reports, c.names[id]) },
		deleted: func(id block.VolumeID) { c.reports = append(c.reports, "deleted "+c.names[id]) },
		tracks:  func(id block.VolumeID) bool { return c.open[id] },
		tracked: func() []block.VolumeID { return slices.Collect(maps.Keys(c.open)) },
	}
	c.apply(&metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: block.NewUUID().String(), ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1,
	}}})
	for _, node := range []string{"here", "there"} {
		c.apply(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{
			Node:  &metapb.Node{Name: node, Rack: node, Process: node, FeatureLevel: metadata.Level},
			Disks: []*metapb.Disk{{Id: block.NewUUID().String(), Capacity: 1 << 40, Available: 1 << 40, State: metapb.Disk_ONLINE}},
		}}})
	}
	return c
}

func (c *followed) apply(command *metapb.Command) {
	c.t.Helper()
	command.Level = metadata.Level
	testkit.Check(c.t, c.state.Apply(c.state.View().Index()+1, command).Err)
}

// create creates a volume, and grants it to each of the nodes in turn.
func (c *followed) create(name string, nodes ...string) block.VolumeID {
	id := block.VolumeID{UUID: block.NewUUID()}
	c.names[id] = name
	c.apply(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
		Id: id.String(), Name: name, Size: 1 << 20, Policy: new(metapb.Policy).WithDefaults(c.state.View().Cluster()),
	}}})
	for _, node := range nodes {
		c.grant(id, node)
	}
	return id
}

func (c *followed) grant(id block.VolumeID, node string) {
	c.apply(&metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: id.String(), Node: node, Process: node}}})
}

func (c *followed) resize(id block.VolumeID) {
	c.apply(&metapb.Command{Kind: &metapb.Command_ResizeVolume{ResizeVolume: &metapb.ResizeVolume{Id: id.String(), Size: 2 << 20}}})
}

func (c *followed) remove(id block.VolumeID) {
	c.apply(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id.String()}}})
}

// forgetEvents makes the state discard its events.
func (c *followed) forgetEvents() {
	for range metadata.EventsKept {
		c.apply(&metapb.Command{Kind: &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: &metapb.Event{Type: "Filler"}}}})
	}
}

// stall keeps the follower's view at the current state.
func (c *followed) stall() {
	view := c.state.View()
	c.view = func() *metadata.View { return view }
}

// deliver passes the events after an index to the follower.
func (c *followed) deliver(after uint64) {
	events, _ := c.state.View().Events(after)
	for _, e := range events {
		testkit.Check(c.t, c.event(e))
	}
}

// expect checks the follower's reports, in any order.
func (c *followed) expect(want ...string) {
	c.t.Helper()
	slices.Sort(want)
	if slices.Sort(c.reports); !slices.Equal(c.reports, want) {
		c.t.Errorf("the follower reported %q, want %q", c.reports, want)
	}
	c.reports = nil
}

func TestFollowerOmitsOtherNodesVolumes(t *testing.T) {
	c := newFollowed(t)
	c.create("unused")
	own, other, lost := c.create("own", "here"), c.create("other", "here", "there"), c.create("lost", "here", "there")
	c.open[lost] = true
	from := c.rescan()
	c.expect("own", "lost")

	c.create("new")
	c.resize(own)
	c.resize(other)
	c.remove(other)
	c.remove(lost)
	c.deliver(from)
	c.expect("own", "deleted other", "lost", "deleted lost")
}

// A grant that a scan's state lacks arrives as an event.
func TestFollowerWithLaggingState(t *testing.T) {
	c := newFollowed(t)
	id := c.create("v", "there")
	c.stall()
	c.grant(id, "here")
	from := c.rescan()
	c.expect()
	c.view = c.state.View
	c.deliver(from)
	c.expect("v")
}

// H77: a volume whose deletion event was missed appears in no list, but must still be released.
func TestFollowerMissedADeletion(t *testing.T) {
	c := newFollowed(t)
	gone := c.create("gone", "here")
	c.open[gone], c.open[block.VolumeID{UUID: block.NewUUID()}] = true, true // the second is too new for the state
	c.remove(gone)
	collected := false
	c.collect = func() { collected = true }
	c.rescan()
	c.expect("gone", "deleted gone")
	if !collected {
		t.Error("the collectors were not started")
	}
}

// When a disk leaves or returns, this node's volumes on it are rechecked, even closed ones.
func TestFollowerTellsOfDisks(t *testing.T) {
	id := block.VolumeID{UUID: block.NewUUID()}
	var changed []block.VolumeID
	f := follower{
		changed: func(id block.VolumeID) { changed = append(changed, id) },
		granted: func(disk string) []block.VolumeID {
			if disk != "d" {
				return nil
			}
			return []block.VolumeID{id}
		},
	}
	for _, e := range []*metapb.Event{
		{Type: "DiskDrained", DiskId: "other"}, {Type: "DiskFull", DiskId: "d"}, {Type: "MemberLeft", DiskId: "d", VolumeId: "none"}, {Type: "NodeRegistered"},
		{Type: "DiskDrained", DiskId: "d"},
	} {
		testkit.Check(t, f.event(e))
		if want := e.Type == "DiskDrained" && e.DiskId == "d"; want != (len(changed) == 1) {
			t.Errorf("after %v: %v", e, changed)
		}
	}
}

// A server whose state stands still learns of its grants from the leader.
func TestRemoteFollower(t *testing.T) {
	for name, test := range map[string]struct {
		missed bool
		want   []string
	}{
		"continuing from the local state": {want: []string{"own", "own", "gained", "gained", "gone", "gone", "deleted gone"}},
		"after missing events":            {missed: true, want: []string{"own", "own", "gained", "gone", "gone", "deleted gone"}},
	} {
		t.Run(name, func(t *testing.T) {
			c := newFollowed(t)
			own, gained, other, gone := c.create("own", "here"), c.create("gained", "there"), c.create("other", "there"), c.create("gone", "here")
			c.open[gone] = true
			c.stall()
			c.create("new", "there")
			c.grant(gained, "here")
			for _, id := range []block.VolumeID{own, gained, other} {
				c.resize(id)
			}
			c.remove(gone)
			if test.missed {
				c.forgetEvents()
			}
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			leader := &leaderAPI{view: c.state.View(), caughtUp: stop}
			remote := c.at(leader)
			remote.run(ctx)
			c.expect(test.want...)
			if leader.listed != test.missed {
				t.Errorf("the follower listed the leader's volumes: %t", leader.listed)
			}
			testkit.Check(t, remote.event(&metapb.Event{Type: metadata.DetachRequested, VolumeId: gained.String(), Node: "a consumer"}))
			c.expect("gained")
		})
	}
}

// leaderAPI is a metadata service with a fixed state and no snapshots.
type leaderAPI struct {
	metapb.MetadataClient
	view     *metadata.View
	caughtUp func() // called when a watcher has received all events
	listed   bool
}

func (l *leaderAPI) GetStatus(context.Context, *metapb.GetStatusRequest, ...grpc.CallOption) (*metapb.GetStatusResponse, error) {
	return &metapb.GetStatusResponse{AppliedIndex: l.view.Index()}, nil
}

func (l *leaderAPI) ListVolumes(_ context.Context, in *metapb.ListVolumesRequest, _ ...grpc.CallOption) (*metapb.ListVolumesResponse, error) {
	l.listed = true
	out := &metapb.ListVolumesResponse{Volumes: l.view.Select(metadata.Position{}, 0, func(v *metapb.Volume) bool { return v.GetSnapshot() == in.GetSnapshots() })}
	for _, v := range out.GetVolumes() {
		if id, _ := parseVolumeID(v.GetId()); in.GetHealth() {
			out.Health = append(out.Health, &metapb.VolumeHealth{VolumeId: v.GetId(), Primary: l.view.Grant(id).GetNode()})
		}
	}
	return out, nil
}

func (l *leaderAPI) LookupVolume(_ context.Context, in *metapb.LookupVolumeRequest, _ ...grpc.CallOption) (*metapb.LookupVolumeResponse, error) {
	id, _ := parseVolumeID(in.GetVolumeId())
	if _, gone := l.view.Tombstone(id); gone {
		return &metapb.LookupVolumeResponse{State: metapb.LookupVolumeResponse_TOMBSTONE}, nil
	}
	return &metapb.LookupVolumeResponse{State: metapb.LookupVolumeResponse_UNKNOWN}, nil
}

func (l *leaderAPI) Watch(_ context.Context, in *metapb.WatchRequest, _ ...grpc.CallOption) (grpc.ServerStreamingClient[metapb.Event], error) {
	events, kept := l.view.Events(in.GetAfterIndex())
	if !kept {
		return nil, fmt.Errorf("%w: index %d", metapb.ErrIndexGone, in.GetAfterIndex())
	}
	return &eventStream{events: events, ended: l.caughtUp}, nil
}

type eventStream struct {
	grpc.ClientStream
	events []*metapb.Event
	ended  func()
}

func (s *eventStream) Recv() (e *metapb.Event, err error) {
	if len(s.events) == 0 {
		s.ended()
		return nil, context.Canceled
	}
	e, s.events = s.events[0], s.events[1:]
	return e, nil
}
