package service

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// CreateVolume implements the API. If a volume exists with the same name, size, policy and source,
// it returns that volume.
func (s *Service) CreateVolume(ctx context.Context, in *metapb.CreateVolumeRequest) (*metapb.Volume, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	c := &metapb.CreateVolume{
		Id: block.NewUUID().String(), Name: in.GetName(), Size: in.GetSize(), Policy: requestedPolicy(v, in),
		Claim: in.GetClaim(), Load: in.GetLoad(),
	}
	if err := cmp.Or(checkNewName(v, c.Name), s.checkSchedules(in.GetPolicy())); err != nil {
		return nil, err
	}
	requested, err := racksOf(in.GetRacks())
	if err != nil {
		return nil, err
	}
	if err := s.config.Faults.Hit(faultpoint.MetadataCreate, in.GetName()); err != nil {
		return nil, err
	}
	for {
		if c.Rack, err = s.rackFor(v, c, requested); err != nil {
			return nil, fmt.Errorf("volume %q: %w", c.Name, err)
		}
		r, index, err := s.commit(ctx, &metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
		if err == nil {
			return value[*metapb.Volume](r)
		}
		// Another command may have been applied after the rack was chosen, making the pre-check or
		// the state machine refuse this one. Choose again. The loop ends because every retry
		// follows another caller's progress.
		met := errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrExists)
		chosen := v.Index()
		v = s.machine.View()
		if index == 0 && v.Index() == chosen || !met || c.Rack == "" {
			return nil, err
		}
	}
}

// maxRacks limits the racks in one request.
const maxRacks = 1024

// racksOf validates the requested racks and removes duplicates.
func racksOf(racks []string) ([]string, error) {
	if len(racks) > maxRacks {
		return nil, fmt.Errorf("%w: %d racks were requested; at most %d are allowed", block.ErrTooLarge, len(racks), maxRacks)
	}
	var requested []string
	for _, rack := range racks {
		if err := metadata.ValidateRack(rack); err != nil {
			return nil, err
		}
		if !slices.Contains(requested, rack) {
			requested = append(requested, rack)
		}
	}
	return requested, nil
}

// rackFor chooses the rack of a new volume, or "" for none. It leaves other errors in the command
// for the state machine to report.
func (s *Service) rackFor(v *metadata.View, c *metapb.CreateVolume, requested []string) (string, error) {
	if c.GetPolicy().Validate() != nil || block.ValidateSize(c.GetSize()) != nil {
		return "", nil
	}
	oneRack := c.GetPolicy().GetAccess() == metapb.Policy_SAME_RACK
	old := v.VolumeByName(c.GetName())
	switch {
	case old != nil && oneRack && len(requested) > 0 && !slices.Contains(requested, old.GetRack()):
		return requested[0], nil // the state machine refuses this and names both racks
	case old != nil:
		return old.GetRack(), nil
	}
	if len(requested) > 0 && !slices.ContainsFunc(requested, v.KnowsRack) {
		return "", &unknownRackError{requested: requested, known: knownRacks(v)}
	}
	topology := placement.Cell{Nodes: s.nodes.WithLiveness(v.Nodes()), Disks: v.Disks(), Overcommit: v.Cluster().GetOvercommit()}
	return topology.PickRack(v.Promises(), c.GetPolicy(), c.GetSize(), requested)
}

// unknownRackError reports that none of the requested racks exists. It wraps block.ErrNoSpace,
// because CSI expects RESOURCE_EXHAUSTED for a topology that cannot be satisfied, but it omits that
// error's text: no disk is full.
type unknownRackError struct{ requested, known []string }

func (e *unknownRackError) Error() string {
	known := "no node has registered a rack yet"
	if len(e.known) > 0 {
		known = "the cluster's racks are " + rackNames(e.known, ", ")
	}
	return fmt.Sprintf("no such rack %s: %s", rackNames(e.requested, " or "), known)
}

func (*unknownRackError) Unwrap() error { return block.ErrNoSpace }

// knownRacks returns the sorted racks of all storage nodes and consumers.
func knownRacks(v *metadata.View) (racks []string) {
	for _, n := range v.Nodes() {
		racks = append(racks, n.GetRack())
	}
	for _, c := range v.Consumers() {
		racks = append(racks, c.GetRack())
	}
	slices.Sort(racks)
	return slices.DeleteFunc(slices.Compact(racks), func(rack string) bool { return rack == "" })
}

// maxNamedRacks bounds a list of racks in a message.
const maxNamedRacks = 16

func rackNames(racks []string, separator string) string {
	var quoted []string
	for _, rack := range racks[:min(len(racks), maxNamedRacks)] {
		quoted = append(quoted, strconv.Quote(rack))
	}
	text := strings.Join(quoted, separator)
	if more := len(racks) - len(quoted); more > 0 {
		text += fmt.Sprintf(" (and %d more)", more)
	}
	return text
}

// GetVolume implements the API. It waits for attach commands that are still in the log, so an
// attachment missing from the response can only appear through a new Attach call. Clients rely on
// this when they detach the attachments they find.
func (s *Service) GetVolume(ctx context.Context, in *metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
	v, err := s.cluster(ctx)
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
	if err := s.awaitAttaches(ctx, id); err != nil {
		return nil, err
	}
	v = s.machine.View()
	vol, _, err := find(v, &metapb.VolumeRef{Id: id.String()})
	if err != nil {
		return nil, err
	}
	out := &metapb.GetVolumeResponse{Volume: vol, Grant: v.Grant(id), BornExtents: v.BornExtents(id), Members: v.Copies(id), Move: v.Move(id)}
	out.Attachments, out.Checksums = shown(v.Users(id)), vol.GetPolicy().WantsChecksums()
	out.Conditions, out.Preallocation = s.volumeConditions(v, id), s.preallocationOf(v, vol)
	runs := map[string]int64{}
	for run := range v.Runs(id) {
		for _, disk := range run.GetDisks() {
			runs[disk]++
		}
	}
	latencies := s.nodes.ReplicaLatencies(v, id)
	for _, m := range out.Members {
		p := s.place(v, id, m)
		p.Latency, p.DiskLatency = latencies[m.GetDiskId()], s.nodes.DiskLatency(query.Disk(v, m.GetDiskId()))
		p.Runs, p.Exclusive = runs[m.GetDiskId()], s.exclusive(vol, m)
		out.Places = append(out.Places, p)
	}
	return out, nil
}

func (s *Service) volumeConditions(v *metadata.View, id block.VolumeID) []*metapb.Condition {
	in := s.observe(v)
	switch vol := v.Volume(id); { // the inventory and the plan cost time
	case vol.GetRecovery() != nil:
		s.addInventory(in)
	case !vol.GetSource().GetPending() && !vol.GetRevert().GetPending():
		s.addPlan(in)
	}
	return in.VolumeConditions(id, func() *metapb.Node {
		next, _ := s.selector.Successor(v, id, "", func(node string) bool { return s.nodes.ShownUp(v, node) })
		return next
	})
}

// used returns the bytes of all replicas of a volume.
func (s *Service) used(v *metadata.View, id block.VolumeID) (sum int64) {
	for _, m := range v.Members(id) {
		sum += s.nodes.Usage.Used(id.String(), m.GetDiskId())
	}
	return sum
}

// exclusive returns the bytes of some replicas of a volume that no other volume shares, or nil
// unless all of them have been measured.
func (s *Service) exclusive(vol *metapb.Volume, replicas ...*metapb.Member) *int64 {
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
func (s *Service) ListVolumes(ctx context.Context, in *metapb.ListVolumesRequest) (*metapb.ListVolumesResponse, error) {
	if in.GetMaxEntries() < 0 {
		return nil, fmt.Errorf("%w: max_entries is %d; it must be positive, or 0 for the default page size", block.ErrInvalid, in.GetMaxEntries())
	}
	after, err := parseToken(in.GetStartingToken())
	if err != nil {
		return nil, err
	}
	v, err := s.cluster(ctx)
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
		health = s.observe(v).Health()
	}
	return s.listPage(v, page, limit, health), nil
}

// listPage returns the first volumes, up to limit entries or about maxPageBytes. health may be nil.
func (s *Service) listPage(v *metadata.View, volumes []*metapb.Volume, limit int, health *diagnosis.Health) *metapb.ListVolumesResponse {
	out, size := &metapb.ListVolumesResponse{}, 0
	for i, vol := range volumes {
		if i == limit || size >= maxPageBytes {
			out.NextToken = newPageToken(volumes[i-1])
			break
		}
		id := query.ID(vol.GetId())
		vol = proto.CloneOf(vol)
		vol.Used, vol.Exclusive = s.used(v, id), s.exclusive(vol, v.Copies(id)...)
		out.Volumes, size = append(out.Volumes, vol), size+proto.Size(vol)
		if health != nil {
			h := health.Of(id)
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
func (s *Service) ResizeVolume(ctx context.Context, in *metapb.ResizeVolumeRequest) (*metapb.Volume, error) {
	v, vol, id, err := s.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	c := &metapb.ResizeVolume{Id: id.String(), Size: in.GetSize()}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_ResizeVolume{ResizeVolume: c}}); err != nil {
		return nil, err
	}
	if err := query.CheckLastRun(v, id, in.GetSize()); err != nil { // for a resize accepted earlier
		return nil, fmt.Errorf("volume %q: %w", vol.GetName(), err)
	}
	return s.awaitSize(ctx, vol, in.GetSize())
}

// awaitSize waits until a volume has grown, replacing its primary if it is unreachable.
func (s *Service) awaitSize(ctx context.Context, vol *metapb.Volume, size int64) (*metapb.Volume, error) {
	id := query.ID(vol.GetId())
	wait, cancel := s.beforeDeadline(ctx)
	defer cancel()
	v, err := s.awaitPrimary(wait, id, func(v *metadata.View) bool { return v.Volume(id) == nil || v.Volume(id).GetSize() >= size })
	if err != nil {
		return nil, s.unconfirmed(v, id, fmt.Sprintf("volume %q is being resized to %d bytes", vol.GetName(), size), err)
	}
	vol, _, err = query.VolumeByID(v, id.String())
	return vol, err
}

// DeleteVolume implements the API. Deleting a volume that does not exist succeeds.
func (s *Service) DeleteVolume(ctx context.Context, in *metapb.DeleteVolumeRequest) (*metapb.DeleteVolumeResponse, error) {
	v, err := s.cluster(ctx)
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
	if err := s.keepTime(ctx, c.PurgeAt != 0); err != nil { // the record must know the time of the deletion
		return nil, err
	}
	_, err = s.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: c}})
	return &metapb.DeleteVolumeResponse{Deletion: s.machine.View().Volume(id).GetDeletion()}, err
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

// place returns the location and state of a member's disk.
func (s *Service) place(v *metadata.View, id block.VolumeID, m *metapb.Member) *metapb.Place {
	d := query.Disk(v, m.GetDiskId())
	p := &metapb.Place{
		Node: d.GetNode(), Rack: v.Node(d.GetNode()).GetRack(), Path: d.GetPath(),
		Away: !s.nodes.Usable(v, d), Used: s.nodes.Usage.Used(id.String(), m.GetDiskId()),
	}
	if m.GetState() == metapb.Member_OUT {
		p.LeftAt = leftAt(v, id, m.GetDiskId())
	}
	return p
}

// leftAt is when a member was last marked out, or 0 if that event is no longer kept.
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
func (s *Service) SetVolumePolicy(ctx context.Context, in *metapb.SetVolumePolicyRequest) (*metapb.Volume, error) {
	_, vol, _, err := s.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	if err := s.checkSchedules(in.GetChanges()); err != nil {
		return nil, err
	}
	c := &metapb.SetPolicy{VolumeId: vol.GetId(), Changes: withSafeDurability(vol.Wanted(), in.GetChanges()), AnyDiskType: in.GetAnyDiskType()}
	return s.proposeVolume(ctx, &metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: c}})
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
