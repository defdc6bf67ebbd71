package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// primaryAPI chooses the primaries of volumes, and serves their calls.
type primaryAPI struct {
	*env
	events *eventAPI
}

func mapOf(v *metadata.View, id block.VolumeID) (*metapb.VolumeMap, error) {
	if m := v.Map(id); m != nil {
		return m, nil
	}
	_, _, err := query.VolumeByID(v, id.String())
	return nil, err
}

// ReadMap implements the API.
func (s *primaryAPI) ReadMap(ctx context.Context, in *metapb.ReadMapRequest) (*metapb.VolumeMap, error) {
	v, _, id, err := s.store.readVolumeByID(ctx, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if in.OnlyExtentGroup != nil {
		return v.ExtentGroupMap(id, block.GroupIndex(in.GetOnlyExtentGroup())), nil
	}
	return mapOf(v, id)
}

// LookupVolume implements the API.
func (s *primaryAPI) LookupVolume(ctx context.Context, in *metapb.LookupVolumeRequest) (*metapb.LookupVolumeResponse, error) {
	id, err := metapb.ParseVolumeID("volume id", in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	out := &metapb.LookupVolumeResponse{ClusterId: v.Cluster().GetClusterId(), State: metapb.LookupVolumeResponse_UNKNOWN, Index: v.Index()}
	if v.Volume(id) != nil {
		out.State = metapb.LookupVolumeResponse_LIVE
	} else if _, ok := v.Tombstone(id); ok {
		out.State = metapb.LookupVolumeResponse_TOMBSTONE
	}
	return out, nil
}

// granted returns a primary's volume, or ErrStale if g is no longer the current generation.
func (s *primaryAPI) granted(ctx context.Context, volume string, g uint64) (v *metadata.View, vol *metapb.Volume, id block.VolumeID, err error) {
	if v, vol, id, err = s.store.readVolumeByID(ctx, volume); err != nil {
		return nil, nil, id, err
	}
	if now := v.Grant(id).GetGeneration(); now != g {
		return nil, nil, id, fmt.Errorf("%w: volume %q is in generation %d, not %d", block.ErrStale, vol.GetName(), now, g)
	}
	return v, vol, id, nil
}

// ReplaceDisk implements the API.
func (s *primaryAPI) ReplaceDisk(ctx context.Context, in *metapb.ReplaceDiskRequest) (*metapb.ExtentGroup, error) {
	v, vol, id, err := s.granted(ctx, in.GetVolumeId(), in.GetGeneration())
	if err != nil {
		return nil, err
	}
	group := v.ExtentGroup(id, block.GroupIndex(in.GetExtentGroup()))
	if group == nil {
		return nil, fmt.Errorf("%w: extent group %d of volume %q is not allocated", block.ErrPrecondition, in.GetExtentGroup(), vol.GetName())
	}
	next := v.NextPlacement(id, block.GroupIndex(in.GetExtentGroup()))
	if next == nil {
		return group, nil
	}
	s.leader.Mover.Attempted(id, v.Move(id).GetToDisk())
	return next, nil
}

// Propose implements the API.
func (s *primaryAPI) Propose(ctx context.Context, in *metapb.ProposeRequest) (*metapb.ProposeResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	f, err := in.FencedCommand()
	if err != nil {
		return nil, err
	}
	switch markOut := f.GetMarkOut(); {
	case markOut.GetFull():
		if err := s.leader.Mover.CheckFullMarkOut(v, f.GetFence(), markOut.GetDiskId()); err != nil {
			return nil, err
		}
		markOut.Least = placement.MaxReplicas - 1
	case markOut != nil:
		markOut.Least = s.minInSync(v, f.GetFence().GetVolumeId(), markOut)
	}
	r, index, err := s.store.commit(ctx, &metapb.Command{Kind: &metapb.Command_Fenced{Fenced: f}})
	vol, err := value[*metapb.Volume](r, err)
	if err != nil {
		return nil, err
	}
	s.leader.Mover.Committed(v, f)
	if markOut := f.GetMarkOut(); markOut != nil && !markOut.GetFull() {
		s.prober.MarkedOut(v.Node(query.Disk(v, markOut.GetDiskId()).GetNode()))
	}
	if f.GetTakeover() != nil || f.GetMarkOut() != nil {
		s.events.endInheritedBlockages(ctx, vol.GetId())
	}
	return &metapb.ProposeResponse{Index: index, Version: vol.GetVersion()}, nil
}

// minInSync returns how many replicas must stay in sync when one is marked out. To a partitioned
// primary every other node looks dead, so its report alone cannot go below the policy's minimum.
// That takes either the replica's own report that it restarted, or this leader finding it
// unavailable too. A primary whose own disk is hung is no better than the replica.
func (s *primaryAPI) minInSync(v *metadata.View, volume string, c *metapb.MarkOut) uint32 {
	leadership, _ := s.consensus.Leadership()
	vol, id, _ := query.VolumeByID(v, volume) // the state machine refuses a missing volume
	unavailable := s.nodes.ObservedUnavailable(v, c.GetDiskId(), leadership.Term) || s.nodes.PortUnreachable(query.Disk(v, c.GetDiskId()).GetNode())
	if c.GetRestarted() || leadership.Leads && unavailable && !s.nodes.PrimaryHangs(v, id) {
		return 1
	}
	present := int(vol.GetPolicy().GetReplicas())
	if present == int(vol.Wanted().GetReplicas())-1 && query.LacksDisk(v, id) { // see placeExtentGroups
		return uint32(present)
	}
	return uint32(placement.MinReplicas(present))
}

const maxExtentGroups = 256

// PlaceRuns implements the API. An extent group that is already allocated keeps its placement.
func (s *primaryAPI) PlaceRuns(ctx context.Context, in *metapb.PlaceRunsRequest) (*metapb.PlaceRunsResponse, error) {
	if n := len(in.GetExtentGroups()); n == 0 || n > maxExtentGroups {
		return nil, fmt.Errorf("%w: %d extent groups were requested; one call can place 1 to %d", block.ErrInvalid, n, maxExtentGroups)
	}
	v, vol, id, err := s.granted(ctx, in.GetVolumeId(), in.GetGeneration())
	if err != nil {
		return nil, err
	}
	out, q := &metapb.PlaceRunsResponse{}, query.PlacementRequest(v, id, v.Cluster().GetExtentSize())
	for _, r := range in.GetExtentGroups() {
		if int64(r) >= v.Geometry().ExtentGroups(vol.GetWantedSize()) {
			return nil, fmt.Errorf("%w: volume %q of %d bytes has no extent group %d", block.ErrInvalid, vol.GetName(), vol.GetWantedSize(), r)
		}
		if allocated := v.ExtentGroup(id, block.GroupIndex(r)); allocated != nil {
			out.ExtentGroups = append(out.ExtentGroups, allocated)
			continue
		}
		q.ExtentGroups = append(q.ExtentGroups, block.GroupIndex(r))
		q.FileSize = max(q.FileSize, query.FileSizeFor(v, r, vol.GetWantedSize()))
	}
	if len(q.ExtentGroups) > 0 {
		placed, err := s.placeExtentGroups(v, q)
		if err != nil {
			return nil, fmt.Errorf("volume %q: %w", vol.GetName(), err)
		}
		out.ExtentGroups = append(out.ExtentGroups, placed...)
	}
	return out, nil
}

// placeExtentGroups places extent groups on one of the volume's replica sets, or chooses its first.
func (s *primaryAPI) placeExtentGroups(v *metadata.View, q placement.Request) ([]*metapb.ExtentGroup, error) {
	vol, topology := v.Volume(q.Volume), query.WithinDiskLimit(s.nodes.Topology(v), q.Replicas)
	q.Sets, q.OwnType, q.Size, q.AllowFull = v.ReplicaSets(q.Volume), v.DiskTypes(q.Volume).Own(), vol.GetWantedSize(), true
	account := s.space.Last // a write waits
	if vol.Preallocated() {
		account = s.space.Current
	}
	topology = account(v).ForPlacement(topology, vol, q.ExtentGroups)
	place := func(q placement.Request) ([]*metapb.ExtentGroup, error) {
		if len(q.Sets) == 0 {
			return s.leader.Growth.PlaceFirst(v, topology, q)
		}
		q.Growth = s.leader.Growth.Current()
		return topology.Place(q)
	}
	return placeOrFewer(q, place, vol.GetPolicy().GetReplicas(), func() bool { return query.LacksDisk(v, q.Volume) })
}

// placeOrFewer repeats a refused placement with fewer replicas. Neither a replica that the volume
// does not have yet, nor one whose disk awaits its replacement, may block writes. The planner adds
// it later.
func placeOrFewer(q placement.Request, place func(placement.Request) ([]*metapb.ExtentGroup, error), present uint32, lacksDisk func() bool) ([]*metapb.ExtentGroup, error) {
	groups, err := place(q)
	fewer := present
	if errors.Is(err, block.ErrPrecondition) && lacksDisk() {
		fewer = min(fewer, uint32(placement.MinReplicas(int(q.Policy.GetReplicas()))))
	}
	if err != nil && fewer < q.Policy.GetReplicas() {
		q.Policy = proto.CloneOf(q.Policy)
		q.Policy.Replicas = fewer
		return place(q)
	}
	return groups, err
}

// ReportFull implements the API.
func (s *primaryAPI) ReportFull(ctx context.Context, in *metapb.ReportFullRequest) (*metapb.ReportFullResponse, error) {
	if n := len(in.GetExtentGroups()); n > maxExtentGroups {
		return nil, fmt.Errorf("%w: %d extent groups were reported; one call can name at most %d", block.ErrInvalid, n, maxExtentGroups)
	}
	v, _, id, err := s.granted(ctx, in.GetVolumeId(), in.GetGeneration())
	if err != nil {
		return nil, err
	}
	disk := query.Disk(v, in.GetDiskId())
	if disk == nil && in.GetDiskId() != "" {
		return nil, fmt.Errorf("%w: disk %.80q is not registered", block.ErrInvalid, in.GetDiskId())
	}
	if retry, err := s.leader.Reclaimer.ForWrite(ctx, v.Volume(id), disk.GetId()); retry || err != nil {
		return &metapb.ReportFullResponse{Remedy: metapb.ReportFullResponse_MOVE}, err
	}
	w := planner.Waiting{Volume: id, Disk: disk.GetId(), ExtentGroups: in.GetExtentGroups()}
	return &metapb.ReportFullResponse{Remedy: s.leader.Mover.ReportFull(v, w)}, nil
}

// ReportStamps implements the API.
func (s *primaryAPI) ReportStamps(ctx context.Context, in *metapb.ReportStampsRequest) (*metapb.ReportStampsResponse, error) {
	return &metapb.ReportStampsResponse{}, s.store.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_ReportStamps{ReportStamps: in}})
}

// ReserveCopy implements the API. It only advises, so it needs no linearizable read.
func (s *primaryAPI) ReserveCopy(_ context.Context, in *metapb.ReserveCopyRequest) (*metapb.ReserveCopyResponse, error) {
	if !s.store.leads() {
		return nil, fmt.Errorf("%w: the metadata service has no leader", block.ErrUnavailable)
	}
	out, err := s.leader.Pacer.Reserve(s.store.view(), in, s.clock())
	if err != nil {
		return nil, err
	}
	out.ScrubRate = s.leader.Scrubs.Rate(in.GetToDisk())
	return out, nil
}

// ReportScrub implements the API.
func (s *primaryAPI) ReportScrub(ctx context.Context, in *metapb.ReportScrubRequest) (*metapb.ReportScrubResponse, error) {
	return &metapb.ReportScrubResponse{}, s.store.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_ReportScrub{ReportScrub: in}})
}

// Grant implements the API. The map is read after the grant was applied here.
func (s *primaryAPI) Grant(ctx context.Context, in *metapb.GrantRequest) (*metapb.VolumeMap, error) {
	v, vol, id, err := s.store.readVolumeByID(ctx, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if err := s.leader.Selector.CheckGrant(ctx, v, vol, id, in.GetNode()); err != nil {
		return nil, err
	}
	if err := s.leader.Selector.Grant(ctx, &metapb.GrantPrimary{
		VolumeId: id.String(), Node: in.GetNode(), Process: in.GetProcess(), Why: s.leader.Selector.WhyMoved(v, id, in.GetNode()),
	}); err != nil {
		return nil, err
	}
	s.nodes.Heard(s.store.view(), in.GetNode(), nil) // unlike a grant that the leader chose
	return mapOf(s.store.view(), id)
}

// GetPrimary implements the API.
func (s *primaryAPI) GetPrimary(ctx context.Context, in *metapb.GetPrimaryRequest) (*metapb.GetPrimaryResponse, error) {
	v, vol, id, err := s.store.readVolumeByID(ctx, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if v.Node(in.GetNode()) != nil {
		s.leader.Serving.SetEntry(id, in.GetNode())
	}
	list := s.leader.Selector.Endpoints(ctx, v, id, in.GetNode())
	if len(list) == 0 {
		return nil, fmt.Errorf("%w: no node can serve volume %q now", block.ErrUnavailable, vol.GetName())
	}
	return &metapb.GetPrimaryResponse{Primary: list[0]}, nil
}

// ReportCutPaths implements the API.
func (s *primaryAPI) ReportCutPaths(ctx context.Context, in *metapb.ReportCutPathsRequest) (*metapb.ReportCutPathsResponse, error) {
	if _, _, err := s.store.readNode(ctx, in.GetNode()); err != nil {
		return nil, err
	}
	s.leader.Selector.Paths.Record(in, s.clock())
	return &metapb.ReportCutPathsResponse{}, nil
}

// maxWhy bounds a reason that a node gives, in bytes.
const maxWhy = 200

func checkWhy(why string) error {
	if len(why) > maxWhy {
		return fmt.Errorf("%w: the reason has %d bytes; at most %d are allowed", block.ErrInvalid, len(why), maxWhy)
	}
	return nil
}

// Resign implements the API. It grants the volume to a successor immediately, so that no leader has
// to remember which node resigned.
func (s *primaryAPI) Resign(ctx context.Context, in *metapb.ResignRequest) (*metapb.ResignResponse, error) {
	if err := checkWhy(in.GetWhy()); err != nil {
		return nil, err
	}
	v, _, id, err := s.granted(ctx, in.GetVolumeId(), in.GetGeneration())
	if err != nil {
		return nil, err
	}
	gaveUp := in.GetTo() == "" && !in.GetOrderly()
	next, err := s.leader.Selector.Successor(v, id, in.GetTo(), func(node string) bool {
		return !(gaveUp && s.leader.Selector.AsImpaired(v, id, node)) && s.prober.Answers(ctx, v, node)
	})
	if err != nil {
		return nil, err
	}
	if gaveUp {
		s.leader.Serving.SetGaveUp(v.Node(v.Grant(id).GetNode()), s.clock())
	}
	c := leader.GrantTo(next, id, cmp.Or(in.GetWhy(), fmt.Sprintf("node %q handed it over", v.Grant(id).GetNode())))
	if in.GetOrderly() {
		c.Resigned = in.GetGeneration()
	}
	return &metapb.ResignResponse{Node: next.GetName()}, s.leader.Selector.Grant(ctx, c)
}

// MoveVolume implements the API. It asks the primary to hand the volume over, or replaces a primary
// that is unreachable. Then it pins the new primary.
func (s *primaryAPI) MoveVolume(ctx context.Context, in *metapb.MoveVolumeRequest) (*metapb.MoveVolumeResponse, error) {
	ctx, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	v, vol, id, err := s.store.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	holder := v.Grant(id).GetNode()
	if holder != "" && holder == in.GetNode() && s.prober.Answers(ctx, v, holder) {
		return s.pin(ctx, id, holder)
	}
	next, err := s.leader.Selector.ProbedSuccessor(ctx, v, id, in.GetNode())
	if err != nil {
		return nil, err
	}
	if holder == "" || !s.prober.Answers(ctx, v, holder) {
		err = s.leader.Selector.Grant(ctx, leader.GrantTo(next, id, "an operator moved it"))
	} else {
		err = s.peers.askToHandOver(ctx, v.Node(holder), &metapb.HandOverRequest{VolumeId: id.String(), To: next.GetName()})
	}
	if err != nil {
		return nil, err
	}
	if now := s.store.view().Grant(id).GetNode(); now != holder {
		return s.pin(ctx, id, now)
	}
	return nil, fmt.Errorf("%w: node %q reopened volume %q for a client during the handover: try again", block.ErrUnavailable, holder, vol.GetName())
}

// pin completes an operator's move, by keeping the balancer from undoing it.
func (s *primaryAPI) pin(ctx context.Context, id block.VolumeID, node string) (*metapb.MoveVolumeResponse, error) {
	c := &metapb.PinPrimary{VolumeId: id.String(), Node: node}
	if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_PinPrimary{PinPrimary: c}}); err != nil {
		return nil, err
	}
	return &metapb.MoveVolumeResponse{Node: node}, nil
}
