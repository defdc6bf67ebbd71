package service

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// volumeAPI creates, shows, changes and deletes volumes.
type volumeAPI struct{ *env }

// CreateVolume implements the API. If a volume exists with the same name, size, policy and source,
// it returns that volume.
func (s *volumeAPI) CreateVolume(ctx context.Context, in *metapb.CreateVolumeRequest) (*metapb.Volume, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	c := &metapb.CreateVolume{
		Id: block.NewUUID().String(), Name: in.GetName(), Size: in.GetSize(), Policy: requestedPolicy(v, in),
		Claim: in.GetClaim(), Load: in.GetLoad(),
	}
	if err := cmp.Or(checkNewName(v, c.Name), checkSchedules(in.GetPolicy(), s.faults)); err != nil {
		return nil, err
	}
	requested, err := racksOf(in.GetRacks())
	if err != nil {
		return nil, err
	}
	if err := s.faults.Hit(faultpoint.MetadataCreate, in.GetName()); err != nil {
		return nil, err
	}
	for {
		if c.Rack, err = rackFor(v, s.nodes, c, requested); err != nil {
			return nil, fmt.Errorf("volume %q: %w", c.Name, err)
		}
		r, index, err := s.store.commit(ctx, &metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
		if err == nil {
			return value[*metapb.Volume](r, nil)
		}
		// Another command may have been applied after the rack was chosen, making the pre-check or
		// the state machine refuse this one. Choose again. The loop ends because every retry
		// follows another caller's progress.
		met := errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrExists)
		chosen := v.Index()
		v = s.store.view()
		if index == 0 && v.Index() == chosen || !met || c.Rack == "" {
			return nil, err
		}
	}
}

// GetVolume implements the API. It waits for attach commands that are still in the log, so an
// attachment missing from the response can only appear through a new Attach call. Clients rely on
// this when they detach the attachments they find.
func (s *volumeAPI) GetVolume(ctx context.Context, in *metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	find := query.Volume
	if in.GetOrDeleted() {
		find = query.VolumeOrDeleted
	}
	_, id, err := find(v, in.GetVolume())
	if err != nil {
		return nil, err
	}
	if err := s.store.awaitAttaches(ctx, id); err != nil {
		return nil, err
	}
	v = s.store.view()
	vol, _, err := find(v, &metapb.VolumeRef{Id: id.String()})
	if err != nil {
		return nil, err
	}
	out := &metapb.GetVolumeResponse{Volume: vol, Grant: v.Grant(id), AllocatedExtents: v.AllocatedExtents(id), Replicas: v.Replicas(id), Move: v.Move(id)}
	out.Attachments, out.Checksums = shown(v.Users(id)), vol.GetPolicy().WantsChecksums()
	out.Conditions, out.Preallocation = s.observer.volumeConditions(v, id), s.preallocationOf(v, vol)
	out.Restorability, out.AtLimit = s.observer.observe(v).Restorability(vol), s.leader.Traffic.AtLimit(v, s.nodes, vol)
	groups := map[string]int64{}
	for group := range v.ExtentGroups(id) {
		for _, disk := range group.GetDisks() {
			groups[disk]++
		}
	}
	latencies := s.nodes.ReplicaLatencies(v, id)
	for _, m := range out.Replicas {
		p := s.place(v, id, m)
		p.Latency, p.DiskLatency = latencies[m.GetDiskId()], s.nodes.DiskLatency(query.Disk(v, m.GetDiskId()))
		p.ExtentGroups, p.Exclusive = groups[m.GetDiskId()], s.exclusive(vol, m)
		out.Places = append(out.Places, p)
	}
	return out, nil
}

// used returns the bytes of all replicas of a volume.
func (s *volumeAPI) used(v *metadata.View, id block.VolumeID) (sum int64) {
	for _, m := range v.ReplicaRecords(id) {
		sum += s.nodes.Usage.Used(id.String(), m.GetDiskId())
	}
	return sum
}

// exclusive returns the bytes of some replicas of a volume that no other volume shares, or nil
// unless all of them have been measured.
func (s *volumeAPI) exclusive(vol *metapb.Volume, replicas ...*metapb.Replica) *int64 {
	var sum int64
	for _, m := range replicas {
		measured := s.nodes.Usage.Detail(vol.GetId(), m.GetDiskId())
		if measured == nil {
			return nil
		}
		sum += measured.GetExclusive()
	}
	return &sum
}

// shown returns the attachments without their tokens.
func shown(list []*metapb.Attachment) (out []*metapb.Attachment) {
	for _, a := range list {
		out = append(out, metadata.WithoutToken(a))
	}
	return out
}

const (
	defaultPage = 500
	maxPage     = 5000
)

// ListVolumes implements the API.
func (s *volumeAPI) ListVolumes(ctx context.Context, in *metapb.ListVolumesRequest) (*metapb.ListVolumesResponse, error) {
	if in.GetMaxEntries() < 0 {
		return nil, fmt.Errorf("%w: max_entries is %d; it must be positive, or 0 for the default page size", block.ErrInvalid, in.GetMaxEntries())
	}
	after, err := parseToken(in.GetStartingToken())
	if err != nil {
		return nil, err
	}
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	limit := min(cmp.Or(int(in.GetMaxEntries()), defaultPage), maxPage)
	page := v.Select(after, limit+1, func(vol *metapb.Volume) bool {
		from, group := vol.GetSource(), in.GetGroup()
		return vol.GetSnapshot() == in.GetSnapshots() && (vol.GetDeletion() != nil) == in.GetDeleted() &&
			(in.GetSourceId() == "" || from.GetVolumeId() == in.GetSourceId()) &&
			(group == "" || from.GetGroup().GetId() == group || from.GetGroup().GetName() == group)
	})
	var health *diagnosis.Health
	if in.GetHealth() {
		health = s.observer.observe(v).Health()
	}
	return s.listPage(v, page, limit, health), nil
}

// listPage returns the first volumes, up to limit entries or about maxPageBytes. health may be nil.
func (s *volumeAPI) listPage(v *metadata.View, volumes []*metapb.Volume, limit int, health *diagnosis.Health) *metapb.ListVolumesResponse {
	out, size := &metapb.ListVolumesResponse{}, 0
	for i, vol := range volumes {
		if i == limit || size >= maxPageBytes {
			out.NextToken = newPageToken(volumes[i-1])
			break
		}
		id := query.ID(vol.GetId())
		vol = proto.CloneOf(vol)
		vol.Used, vol.Exclusive = s.used(v, id), s.exclusive(vol, v.Replicas(id)...)
		out.Volumes, size = append(out.Volumes, vol), size+proto.Size(vol)
		if health != nil {
			h := health.Of(id)
			h.Restorability = health.Restorability(vol)
			out.Health, size = append(out.Health, h), size+proto.Size(h)
		}
		for _, a := range shown(v.Users(id)) {
			out.Attachments, size = append(out.Attachments, a), size+proto.Size(a)
		}
	}
	return out
}

// A page token holds the id and name of the last volume returned, so it stays valid when volumes
// are created or deleted.

func newPageToken(last *metapb.Volume) string {
	id := query.ID(last.GetId()).UUID
	return base64.RawURLEncoding.EncodeToString(append(id[:], last.GetName()...))
}

func parseToken(token string) (metadata.Position, error) {
	if token == "" {
		return metadata.Position{}, nil
	}
	b, err := base64.RawURLEncoding.Strict().DecodeString(token)
	if err != nil || len(b) <= len(block.UUID{}) || metadata.ValidateName(string(b[len(block.UUID{}):])) != nil {
		return metadata.Position{}, fmt.Errorf("%w: starting_token %.40q was not issued by this service: start from the first page", metapb.ErrPageToken, token)
	}
	return metadata.Position{ID: block.VolumeID{UUID: block.UUID(b[:16])}, Name: string(b[16:])}, nil
}

// ResizeVolume implements the API. It commits the requested size, then waits for the primary to
// confirm it.
func (s *volumeAPI) ResizeVolume(ctx context.Context, in *metapb.ResizeVolumeRequest) (*metapb.Volume, error) {
	v, vol, id, err := s.store.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	c := &metapb.ResizeVolume{Id: id.String(), Size: in.GetSize()}
	if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_ResizeVolume{ResizeVolume: c}}); err != nil {
		return nil, err
	}
	if err := query.CheckLastExtentGroup(v, id, in.GetSize()); err != nil { // for a resize accepted earlier
		return nil, fmt.Errorf("volume %q: %w", vol.GetName(), err)
	}
	return s.confirmer.awaitSize(ctx, vol, in.GetSize())
}

// DeleteVolume implements the API. Deleting a volume that does not exist succeeds.
func (s *volumeAPI) DeleteVolume(ctx context.Context, in *metapb.DeleteVolumeRequest) (*metapb.DeleteVolumeResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	id, err := resolve(v, in.GetVolume())
	if err != nil || id.IsZero() {
		return &metapb.DeleteVolumeResponse{}, err
	}
	if vol := v.Volume(id); in.GetUnlessNeeded() && vol.GetReleased() && v.ServesResync(id) {
		return nil, fmt.Errorf("%w: snapshot %q spares an absent disk a full resync of the newer ones", block.ErrInUse, vol.GetName())
	}
	c := &metapb.DeleteVolume{Id: id.String(), WithGroup: in.GetWithGroup(), DissolveGroup: in.GetDissolveGroup()}
	c.PurgeAt = s.purgeTime(v, v.Volume(id))
	if err := s.leader.KeepTime(ctx, c.PurgeAt != 0); err != nil { // the record must know the time of the deletion
		return nil, err
	}
	_, err = s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: c}})
	return &metapb.DeleteVolumeResponse{Deletion: s.store.view().Volume(id).GetDeletion()}, err
}

// resolve is like query.Volume, but returns a zero id and no error for a volume that does not
// exist.
func resolve(v *metadata.View, ref *metapb.VolumeRef) (block.VolumeID, error) {
	vol, id, err := query.Volume(v, ref)
	if vol == nil && isNotFound(err) {
		return block.VolumeID{}, nil
	}
	return id, err
}

// place returns the location and state of a replica's disk.
func (s *volumeAPI) place(v *metadata.View, id block.VolumeID, m *metapb.Replica) *metapb.Place {
	d := query.Disk(v, m.GetDiskId())
	p := &metapb.Place{
		Node: d.GetNode(), Rack: v.Node(d.GetNode()).GetRack(), Path: d.GetPath(),
		Unreachable: !s.nodes.Usable(v, d), Used: s.nodes.Usage.Used(id.String(), m.GetDiskId()),
	}
	if m.GetState() == metapb.Replica_OUT {
		p.LeftAt = leftAt(v, id, m.GetDiskId())
	}
	return p
}

// leftAt is when a replica was last marked out, or 0 if that event is no longer kept.
func leftAt(v *metadata.View, id block.VolumeID, disk string) int64 {
	events, _ := v.Events(v.ForgottenEvents())
	for _, e := range slices.Backward(events) {
		if e.GetType() == metadata.MemberLeft && e.GetVolumeId() == id.String() && e.GetDiskId() == disk {
			return e.GetTime()
		}
	}
	return 0
}

// SetVolumePolicy implements the API. It commits the wanted policy; the planner and the volume's
// primary then put it in effect.
func (s *volumeAPI) SetVolumePolicy(ctx context.Context, in *metapb.SetVolumePolicyRequest) (*metapb.Volume, error) {
	_, vol, _, err := s.store.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	if err := checkSchedules(in.GetChanges(), s.faults); err != nil {
		return nil, err
	}
	c := &metapb.SetPolicy{VolumeId: vol.GetId(), Changes: withSafeDurability(vol.Wanted(), in.GetChanges()), AnyDiskType: in.GetAnyDiskType()}
	return s.store.proposeVolume(ctx, &metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: c}})
}

// withSafeDurability adds write-through to changes that reduce a policy to one replica and name no
// durability. A new volume has the same default: no other replica holds its unflushed writes.
func withSafeDurability(old, changes *metapb.Policy) *metapb.Policy {
	if old.GetReplicas() > 1 && changes.GetReplicas() == 1 {
		changes = proto.CloneOf(changes)
		changes.Durability = cmp.Or(changes.Durability, metapb.Policy_WRITE_THROUGH)
	}
	return changes
}

// ScrubVolume implements the API.
func (s *volumeAPI) ScrubVolume(ctx context.Context, in *metapb.ScrubVolumeRequest) (*metapb.ScrubVolumeResponse, error) {
	_, vol, _, err := s.store.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	if in.GetCancel() {
		if vol.GetIntegrity().GetRunning() != nil {
			_, err = s.store.propose(ctx, leader.CancelScrub(vol, ""))
		}
		return &metapb.ScrubVolumeResponse{Scrub: vol.GetIntegrity().GetRunning()}, err
	}
	if vol, err = s.store.proposeVolume(ctx, leader.StartScrub(vol, true)); err != nil {
		return nil, err
	}
	return &metapb.ScrubVolumeResponse{Scrub: cmp.Or(vol.GetIntegrity().GetRunning(), vol.GetIntegrity().GetLast())}, nil
}

// requestedPolicy applies the defaults to a request. For an existing volume, a former default
// counts too, so that a repeated call succeeds after the default has changed.
func requestedPolicy(v *metadata.View, in *metapb.CreateVolumeRequest) *metapb.Policy {
	defaults := v.Cluster()
	if had := v.VolumeByName(in.GetName()).Wanted().GetReplicas(); slices.Contains(v.Settings().GetFormerDefaultReplicas(), had) {
		defaults = proto.CloneOf(defaults)
		defaults.DefaultReplicas = had
	}
	return in.GetPolicy().WithDefaults(defaults)
}

// GetCapacity implements the API. A volume of the reported maximum size can be created immediately.
// See raft/placement/DESIGN.md for the formula and the meaning of the rack.
func (s *volumeAPI) GetCapacity(ctx context.Context, in *metapb.GetCapacityRequest) (*metapb.GetCapacityResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	p := cmp.Or(in.GetPolicy(), &metapb.Policy{Replicas: in.GetReplicas()}).WithDefaults(v.Cluster())
	if err := p.Validate(); err != nil {
		return nil, err
	}
	c := s.capacityOf(v, p, in.GetRack())
	return &metapb.GetCapacityResponse{Available: c.Available, MaximumVolumeSize: min(c.MaximumVolumeSize, maxMappedSize(v))}, nil
}

// capacityOf is the room for volumes of a policy that a consumer in a rack can reach.
func (s *volumeAPI) capacityOf(v *metadata.View, p *metapb.Policy, rack string) placement.Capacity {
	if rack != "" && !v.KnowsRack(rack) {
		return placement.Capacity{}
	}
	if p.GetAccess() != metapb.Policy_SAME_RACK {
		rack = ""
	}
	thin := v.CapacityFor(p, rack)
	if !p.GetPreallocate() {
		return thin
	}
	free := s.space.Current(v).Capacity(p, rack)
	return placement.Capacity{Available: min(thin.Available, free), MaximumVolumeSize: min(thin.MaximumVolumeSize, free)}
}

// preallocationOf adds up the progress of a volume's replicas. It returns nil for a thin volume.
func (s *volumeAPI) preallocationOf(v *metadata.View, vol *metapb.Volume) *metapb.Preallocation {
	if !vol.Preallocated() {
		return nil
	}
	shares := space.Shares(v, vol)
	replicas := int64(vol.Wanted().GetReplicas())
	sum := &metapb.Preallocation{Total: shares.Unplaced * replicas}
	for disk, share := range shares.Disks {
		if sum.Total += share; s.nodes.Usable(v, query.Disk(v, disk)) {
			reported := s.nodes.Usage.Preallocation(vol.GetId(), disk)
			sum.Reserved += min(share, reported.GetReserved())
			sum.Ready += min(share, reported.GetReady())
		}
	}
	sum.Total = max(sum.Total, vol.GetWantedSize()*replicas) // replicas may be missing
	return sum
}
