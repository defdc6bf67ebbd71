package adapt

import (
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica"
)

// Metadata is primary.Metadata and replica.Registry over the metadata API,
// on behalf of one server process.
type Metadata struct {
	API     metapb.MetadataClient
	Node    string
	Process block.UUID
}

// Grant implements primary.Metadata.
func (m Metadata) Grant(ctx context.Context, id block.VolumeID) (core.Map, error) {
	return mapFrom(m.API.Grant(ctx, &metapb.GrantRequest{VolumeId: id.String(), Node: m.Node, Process: m.Process.String()}))
}

// ReadMap implements primary.Metadata.
func (m Metadata) ReadMap(ctx context.Context, id block.VolumeID) (core.Map, error) {
	return mapFrom(m.API.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: id.String()}))
}

// ReadGroupMap implements primary.Metadata.
func (m Metadata) ReadGroupMap(ctx context.Context, id block.VolumeID, group block.GroupIndex) (core.Map, error) {
	return mapFrom(m.API.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: id.String(), OnlyExtentGroup: new(uint32(group))}))
}

// mapFrom converts the result of a call that returns a map.
func mapFrom(r *metapb.VolumeMap, err error) (core.Map, error) {
	if err != nil {
		return core.Map{}, err
	}
	return Map(r)
}

// PlaceExtentGroups implements primary.Metadata.
func (m Metadata) PlaceExtentGroups(ctx context.Context, id block.VolumeID, g block.Generation, groups []block.GroupIndex) ([]core.ExtentGroup, error) {
	req := &metapb.PlaceRunsRequest{VolumeId: id.String(), Generation: uint64(g), ExtentGroups: groupIndexesTo(groups)}
	r, err := m.API.PlaceRuns(ctx, req)
	if err != nil {
		return nil, err
	}
	return ExtentGroups(r.ExtentGroups)
}

// ReplaceDisk implements primary.Metadata.
func (m Metadata) ReplaceDisk(ctx context.Context, id block.VolumeID, g block.Generation, group block.GroupIndex) (core.ExtentGroup, error) {
	r, err := m.API.ReplaceDisk(ctx, &metapb.ReplaceDiskRequest{VolumeId: id.String(), Generation: uint64(g), ExtentGroup: uint32(group)})
	if err != nil {
		return core.ExtentGroup{}, err
	}
	groups, err := ExtentGroups([]*metapb.ExtentGroup{r})
	if err != nil {
		return core.ExtentGroup{}, err
	}
	return groups[0], nil
}

// ReportFull implements primary.Metadata.
func (m Metadata) ReportFull(ctx context.Context, id block.VolumeID, g block.Generation, disk block.DiskID, groups []block.GroupIndex) (core.Remedy, error) {
	req := &metapb.ReportFullRequest{VolumeId: id.String(), Generation: uint64(g), DiskId: diskText(disk), ExtentGroups: groupIndexesTo(groups)}
	r, err := m.API.ReportFull(ctx, req)
	return Remedy(r.GetRemedy()), err
}

// Propose implements primary.Metadata.
func (m Metadata) Propose(ctx context.Context, f core.Fence, c core.Command) (block.Version, error) {
	r, err := m.API.Propose(ctx, ProposeRequest(f, c))
	return block.Version(r.GetVersion()), err
}

// MeetGroup implements primary.Metadata.
func (m Metadata) MeetGroup(ctx context.Context, id block.VolumeID, g block.Generation, step core.MeetGroup) (core.GroupAttempt, error) {
	r, err := m.API.MeetGroup(ctx, &metapb.MeetGroupRequest{
		VolumeId: id.String(), Generation: uint64(g), CloneIds: metapb.IDTexts(step.Ready), Attempt: step.Paused,
	})
	attempt := core.GroupAttempt{ID: r.GetAttempt()}
	if r.GetCloneId() != "" {
		attempt.Clone, err = metapb.ParseVolumeID("clone id", r.GetCloneId())
	}
	return attempt, err
}

// ReportEvent implements primary.Metadata.
func (m Metadata) ReportEvent(ctx context.Context, e core.Event) error {
	ev := &metapb.Event{Type: e.Type, VolumeId: e.Volume.String(), DiskId: diskText(e.Disk), Node: m.Node, Message: metapb.TruncateText(e.Message)}
	_, err := m.API.ReportEvent(ctx, &metapb.ReportEventRequest{Event: ev})
	return err
}

// Standing implements replica.Registry. While a quorum recovery keeps a volume closed, every disk
// counts as holding a replica: the lost metadata may have committed a migration to it.
func (m Metadata) Standing(ctx context.Context, id block.VolumeID, disk block.DiskID) (g block.Generation, hasReplica bool, err error) {
	mp, err := m.API.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: id.String()})
	return block.Generation(mp.GetGrant().GetGeneration()), recordsDisk(mp, disk) || mp.GetVolume().GetRecovery() != nil, err
}

func recordsDisk(mp *metapb.VolumeMap, disk block.DiskID) bool {
	return slices.ContainsFunc(mp.GetReplicas(), func(rec *metapb.Replica) bool { return rec.GetDiskId() == disk.String() })
}

// Fate implements replica.Registry.
func (m Metadata) Fate(ctx context.Context, cluster block.ClusterID, id block.VolumeID) (replica.Fate, error) {
	r, err := m.API.LookupVolume(ctx, &metapb.LookupVolumeRequest{VolumeId: id.String()})
	if err != nil {
		return replica.Unknown, err
	}
	if r.ClusterId != cluster.String() {
		return replica.Unknown, fmt.Errorf("%w: the metadata service belongs to cluster %s, but the disks belong to %s",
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

// LocalRegistry spares the leader a call for each live image in each pass of a disk's collector. A
// stale Live only delays a deletion: the collector runs again when this server applies it.
type LocalRegistry struct {
	replica.Registry
	View func() *metadata.View
}

// Fate implements replica.Registry.
func (r LocalRegistry) Fate(ctx context.Context, cluster block.ClusterID, id block.VolumeID) (replica.Fate, error) {
	if v := r.View(); v.Volume(id) != nil && v.Cluster().GetClusterId() == cluster.String() {
		return replica.Live, nil
	}
	return r.Registry.Fate(ctx, cluster, id)
}

// Standing implements replica.Registry. The target of a move in progress counts as a replica, which
// keeps its files. Only the leader's answer can lead to their removal.
func (r LocalRegistry) Standing(ctx context.Context, id block.VolumeID, disk block.DiskID) (g block.Generation, hasReplica bool, err error) {
	if mp := r.View().Map(id); recordsDisk(mp, disk) || mp.GetMove().GetToDisk() == disk.String() {
		return block.Generation(mp.GetGrant().GetGeneration()), true, nil
	}
	return r.Registry.Standing(ctx, id, disk)
}

// RevertedIn implements replica.Registry. LocalRegistry passes the call on, because a server that was
// down during the revert has not applied it yet.
func (m Metadata) RevertedIn(ctx context.Context, id block.VolumeID) (block.Generation, error) {
	r, err := m.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id.String()}, OrDeleted: true})
	return block.Generation(r.GetVolume().GetRevert().GetGeneration()), err
}

// Lineage is the replica.Config.Lineage of a server.
func (r LocalRegistry) Lineage(id block.VolumeID) block.Lineage {
	l, _ := r.View().Lineage(id)
	return l
}

// MissingReplicas returns the replicas of open volumes that are out, for a heartbeat.
func MissingReplicas(volumes []core.VolumeStatus) (list []*metapb.MissingReplica) {
	for _, v := range volumes {
		for _, m := range v.Replicas {
			if m.State == core.StateOut || m.State == core.StateResyncing {
				list = append(list, &metapb.MissingReplica{VolumeId: v.ID.String(), DiskId: m.Disk.String(), Left: m.Left})
			}
		}
	}
	return list
}
