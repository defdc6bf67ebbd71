package service

import (
	"cmp"
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
