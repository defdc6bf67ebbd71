package storagenode

import (
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/cmd/adapt"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/replica"
)

// metadataOf is primary.Metadata and replica.Registry over the metadata API,
// on behalf of one server process.
type metadataOf struct {
	api     metapb.MetadataClient
	node    string
	process block.UUID
}

func (m metadataOf) Grant(ctx context.Context, id block.VolumeID) (primary.Map, error) {
	r, err := m.api.Grant(ctx, &metapb.GrantRequest{VolumeId: id.String(), Node: m.node, Process: m.process.String()})
	if err != nil {
		return primary.Map{}, err
	}
	return adapt.Map(r)
}

func (m metadataOf) ReadMap(ctx context.Context, id block.VolumeID) (primary.Map, error) {
	r, err := m.api.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: id.String()})
	if err != nil {
		return primary.Map{}, err
	}
	return adapt.Map(r)
}

func (m metadataOf) PlaceRuns(ctx context.Context, id block.VolumeID, g block.Generation, runs []block.RunIndex) ([]primary.Run, error) {
	req := &metapb.PlaceRunsRequest{VolumeId: id.String(), Generation: uint64(g)}
	for _, r := range runs {
		req.Runs = append(req.Runs, uint32(r))
	}
	r, err := m.api.PlaceRuns(ctx, req)
	if err != nil {
		return nil, err
	}
	return adapt.Runs(r.Runs)
}

func (m metadataOf) ReplaceDisk(ctx context.Context, id block.VolumeID, g block.Generation, run block.RunIndex) (primary.Run, error) {
	r, err := m.api.ReplaceDisk(ctx, &metapb.ReplaceDiskRequest{VolumeId: id.String(), Generation: uint64(g), Run: uint32(run)})
	if err != nil {
		return primary.Run{}, err
	}
	runs, err := adapt.Runs([]*metapb.Run{r})
	if err != nil {
		return primary.Run{}, err
	}
	return runs[0], nil
}

func (m metadataOf) Propose(ctx context.Context, f primary.Fence, c primary.Command) (block.Version, error) {
	req := &metapb.ProposeRequest{Fence: &metapb.Fence{
		VolumeId: f.Volume.String(), Generation: uint64(f.Generation), Version: uint64(f.Version),
	}}
	switch c := c.(type) {
	case primary.Takeover:
		req.Command = &metapb.ProposeRequest_Takeover{Takeover: &metapb.Takeover{Members: adapt.MembersTo(c.Members), RaiseCacheEpoch: c.RaiseCacheEpoch}}
	case primary.CommitRuns:
		req.Command = &metapb.ProposeRequest_CommitRuns{CommitRuns: &metapb.CommitRuns{Runs: adapt.RunsTo(c.Runs), Members: adapt.MembersTo(c.Members)}}
	case primary.ConfirmSize:
		req.Command = &metapb.ProposeRequest_ConfirmSize{ConfirmSize: &metapb.ConfirmSize{Size: c.Size}}
	case primary.ConfirmDetach:
		req.Command = &metapb.ProposeRequest_ConfirmDetach{ConfirmDetach: &metapb.ConfirmDetach{AttachmentId: c.Attachment.String()}}
	case primary.Leave:
		req.Command = &metapb.ProposeRequest_Leave{Leave: &metapb.Leave{DiskId: c.Disk.String(), Restarted: c.Restarted}}
	case primary.Join:
		req.Command = &metapb.ProposeRequest_Join{Join: &metapb.Join{Member: adapt.MemberTo(c.Member)}}
	case primary.MoveRun:
		req.Command = &metapb.ProposeRequest_MoveRun{MoveRun: adapt.MoveRunTo(c)}
	case primary.TakeCut:
		req.Command = &metapb.ProposeRequest_TakeCut{TakeCut: &metapb.TakeCut{VolumeId: c.Volume.String(), Generation: uint64(c.Generation), Age: int64(c.Age)}}
	case primary.FinishCut:
		req.Command = &metapb.ProposeRequest_FinishCut{FinishCut: &metapb.FinishCut{VolumeId: c.Volume.String()}}
	default:
		panic(fmt.Sprintf("a primary's command of type %T has no form in the metadata API", c))
	}
	r, err := m.api.Propose(ctx, req)
	if err != nil {
		return 0, err
	}
	return block.Version(r.Version), nil
}

func (m metadataOf) ReportEvent(ctx context.Context, e primary.Event) error {
	ev := &metapb.Event{Type: e.Type, VolumeId: e.Volume.String(), Node: m.node, Message: truncate(e.Message)}
	if !e.Disk.IsZero() {
		ev.DiskId = e.Disk.String()
	}
	_, err := m.api.ReportEvent(ctx, &metapb.ReportEventRequest{Event: ev})
	return err
}

// Standing implements replica.Registry.
func (m metadataOf) Standing(ctx context.Context, id block.VolumeID, disk block.DiskID) (g block.Generation, member bool, err error) {
	mp, err := m.ReadMap(ctx, id)
	return mp.Generation, slices.ContainsFunc(mp.Members, func(mb primary.Membership) bool { return mb.Disk == disk }), err
}

// Fate implements replica.Registry.
func (m metadataOf) Fate(ctx context.Context, cluster block.ClusterID, id block.VolumeID) (replica.Fate, error) {
	r, err := m.api.LookupVolume(ctx, &metapb.LookupVolumeRequest{VolumeId: id.String()})
	if err != nil {
		return replica.Unknown, err
	}
	if r.ClusterId != cluster.String() {
		return replica.Unknown, fmt.Errorf("%w: the metadata service is cluster %s, the disks belong to %s",
			block.ErrPrecondition, r.ClusterId, cluster)
	}
	switch r.State {
	case metapb.LookupVolumeResponse_LIVE:
		return replica.Live, nil
	case metapb.LookupVolumeResponse_TOMBSTONE:
		return replica.Tombstone, nil
	}
	return replica.Unknown, nil
}

// localRegistry spares the leader a call for each live image in each pass of a disk's collector. A
// stale Live only delays a deletion: the collector runs again when this server applies it.
type localRegistry struct {
	replica.Registry
	view func() *metadata.View
}

// Fate implements replica.Registry.
func (r localRegistry) Fate(ctx context.Context, cluster block.ClusterID, id block.VolumeID) (replica.Fate, error) {
	if v := r.view(); v.Volume(id) != nil && v.Cluster().GetClusterId() == cluster.String() {
		return replica.Live, nil
	}
	return r.Registry.Fate(ctx, cluster, id)
}
