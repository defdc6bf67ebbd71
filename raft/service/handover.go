package service

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/raft/internal/primaries"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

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
func (s *Service) Resign(ctx context.Context, in *metapb.ResignRequest) (*metapb.ResignResponse, error) {
	if err := checkWhy(in.GetWhy()); err != nil {
		return nil, err
	}
	v, _, id, err := s.granted(ctx, in.GetVolumeId(), in.GetGeneration())
	if err != nil {
		return nil, err
	}
	gaveUp := in.GetTo() == "" && !in.GetOrderly()
	next, err := s.next(v, id, in.GetTo(), func(node string) bool {
		return !(gaveUp && s.asImpaired(v, id, node)) && s.answers(ctx, v, node)
	})
	if err != nil {
		return nil, err
	}
	if gaveUp {
		s.serving.setGaveUp(v.Node(v.Grant(id).GetNode()), s.config.Clock())
	}
	why := in.GetWhy()
	if why == "" {
		why = fmt.Sprintf("node %q handed it over", v.Grant(id).GetNode())
	}
	c := grantTo(next, id, why)
	if in.GetOrderly() {
		c.Resigned = in.GetGeneration()
	}
	return &metapb.ResignResponse{Node: next.GetName()}, s.grant(ctx, c)
}

// asImpaired reports whether a node is no better than a volume's impaired primary. If all disks
// stall together, the volume must not circle among their nodes.
func (s *Service) asImpaired(v *metadata.View, id block.VolumeID, node string) bool {
	_, disks := s.eligible(v, id)
	rating := s.impairedNodes(disks, copiesOf(v, id))
	primary := rating[v.Grant(id).GetNode()]
	return rating[node] == primaries.Hung || primary != primaries.Fit && rating[node] >= primary
}

// successor returns the next primary of a volume: the requested node, or the best candidate. It
// must answer a probe and have an in-sync replica.
func (s *Service) successor(ctx context.Context, v *metadata.View, id block.VolumeID, to string) (*metapb.Node, error) {
	return s.next(v, id, to, func(node string) bool { return s.answers(ctx, v, node) })
}

// next is like successor, with there as the liveness test.
func (s *Service) next(v *metadata.View, id block.VolumeID, to string, there func(node string) bool) (*metapb.Node, error) {
	if to != "" && v.Node(to) == nil {
		return nil, fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, to)
	}
	has, holder := copiesOf(v, id), v.Grant(id).GetNode()
	for _, n := range s.candidates(v, id, "") {
		if n.GetName() == holder || to != "" && n.GetName() != to || len(has) > 0 && has[n.GetName()] != complete {
			continue
		}
		if there(n.GetName()) {
			return n, nil
		}
	}
	if to != "" {
		return nil, fmt.Errorf("%w: node %q cannot serve volume %q now: it is unreachable or has no in-sync replica; in-sync replicas are on nodes %v",
			block.ErrPrecondition, to, v.Volume(id).GetName(), has.atLeast(complete))
	}
	return nil, fmt.Errorf("%w: no other node with an in-sync replica of volume %q is reachable", block.ErrPrecondition, v.Volume(id).GetName())
}

// MoveVolume implements the API. It asks the primary to hand the volume over, or replaces a primary
// that is unreachable. Then it pins the new primary.
func (s *Service) MoveVolume(ctx context.Context, in *metapb.MoveVolumeRequest) (*metapb.MoveVolumeResponse, error) {
	ctx, cancel := s.pending(ctx)
	defer cancel()
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	vol, id, err := find(v, in.GetVolume())
	if err != nil {
		return nil, err
	}
	holder := v.Grant(id).GetNode()
	if holder != "" && holder == in.GetNode() && s.answers(ctx, v, holder) {
		return s.pin(ctx, id, holder)
	}
	next, err := s.successor(ctx, v, id, in.GetNode())
	if err != nil {
		return nil, err
	}
	if holder == "" || !s.answers(ctx, v, holder) {
		err = s.grant(ctx, grantTo(next, id, "an operator moved it"))
	} else {
		err = s.askToHandOver(ctx, v.Node(holder), &metapb.HandOverRequest{VolumeId: id.String(), To: next.GetName()})
	}
	if err != nil {
		return nil, err
	}
	if now := s.machine.View().Grant(id).GetNode(); now != holder {
		return s.pin(ctx, id, now)
	}
	return nil, fmt.Errorf("%w: node %q reopened volume %q for a client during the handover: try again", block.ErrUnavailable, holder, vol.GetName())
}

// pin completes an operator's move, by keeping the balancer from undoing it.
func (s *Service) pin(ctx context.Context, id block.VolumeID, node string) (*metapb.MoveVolumeResponse, error) {
	if s.machine.View().Level() >= metadata.LevelPlanner {
		c := &metapb.PinPrimary{VolumeId: id.String(), Node: node}
		if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_PinPrimary{PinPrimary: c}}); err != nil {
			return nil, err
		}
	}
	return &metapb.MoveVolumeResponse{Node: node}, nil
}

func (s *Service) askToHandOver(ctx context.Context, n *metapb.Node, in *metapb.HandOverRequest) error {
	conn, err := s.forward.conn(n.GetMetadataAddress())
	if err != nil {
		return err
	}
	_, err = metapb.NewMetadataClient(conn).HandOver(ctx, in)
	switch err = metapb.FromStatus(err); {
	case errors.Is(err, context.DeadlineExceeded): // passed on, it would blame the metadata service
		return fmt.Errorf("%w: node %q did not finish handing over volume %s in time, and may still do so: see `gabion volume show` and that node's log",
			block.ErrUnknown, n.GetName(), in.GetVolumeId())
	case err != nil:
		return fmt.Errorf("node %q did not hand over volume %s: %w", n.GetName(), in.GetVolumeId(), err)
	}
	return nil
}

// HandOver implements the API, for the volumes of this server.
func (s *Service) HandOver(ctx context.Context, in *metapb.HandOverRequest) (*metapb.HandOverResponse, error) {
	id, err := metapb.ParseVolumeID("volume id", in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if err := checkWhy(in.GetWhy()); err != nil {
		return nil, err
	}
	if in.GetIfSmooth() && s.config.HandOverIfSmooth != nil {
		return &metapb.HandOverResponse{}, s.config.HandOverIfSmooth(ctx, id, in.GetTo(), in.GetWhy())
	}
	if in.GetIfSmooth() || s.config.HandOver == nil {
		return nil, fmt.Errorf("%w: this server serves no volumes", block.ErrPrecondition)
	}
	return &metapb.HandOverResponse{}, s.config.HandOver(ctx, id, in.GetTo())
}
