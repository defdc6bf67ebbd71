package service

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// While a primary is down, clients are directed to other nodes. After it comes back, it is
// preferred again once returns has passed, but other nodes may take its volumes until yields has
// passed. The difference gives redirected clients time to connect.
const (
	returns = 2 * time.Second
	yields  = 5 * time.Second
)

// Grant implements the API. The map is read after the grant was applied here.
func (s *Service) Grant(ctx context.Context, in *metapb.GrantRequest) (*metapb.VolumeMap, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	vol, id, err := findID(v, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if err := s.mayServe(ctx, v, vol, id, in.GetNode()); err != nil {
		return nil, err
	}
	if err := s.grant(ctx, &metapb.GrantPrimary{
		VolumeId: id.String(), Node: in.GetNode(), Process: in.GetProcess(), Why: s.whyMoved(v, id, in.GetNode()),
	}); err != nil {
		return nil, err
	}
	s.nodes.heard(s.machine.View(), in.GetNode(), nil) // unlike a grant that the leader chose
	return mapOf(s.machine.View(), id)
}

// grant makes a node the primary of a volume.
func (s *Service) grant(ctx context.Context, c *metapb.GrantPrimary) error {
	before := s.machine.View()
	if before.Level() < metadata.LevelLosses {
		c.Why, c.Resigned = "", 0
	}
	_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: c}})
	if err != nil {
		return err
	}
	s.nodes.settled(c.GetNode())
	if _, id, err := findID(before, c.GetVolumeId()); err == nil && len(before.Attachments(id)) > 0 {
		s.serving.count(id, c.GetNode())
	}
	return nil
}

// grantTo is a grant to a node that did not ask for it.
func grantTo(n *metapb.Node, id block.VolumeID, why string) *metapb.GrantPrimary {
	return &metapb.GrantPrimary{VolumeId: id.String(), Node: n.GetName(), Process: n.GetProcess(), Why: why}
}

// whyMoved is the reason for a change of primary, or empty if the primary stays the same.
func (s *Service) whyMoved(v *metadata.View, id block.VolumeID, node string) string {
	switch holder := v.Grant(id).GetNode(); {
	case holder == "" || holder == node:
		return ""
	case !s.nodes.up(holder):
		return fmt.Sprintf("node %q does not answer", holder)
	case s.consumes(v, id)[holder]:
		return fmt.Sprintf("node %q has it attached as a device and uses buffered I/O", holder)
	default:
		return fmt.Sprintf("node %q was unreachable and has only just returned", holder)
	}
}

// mayServe refuses a node that has no replica of a volume with data, that would displace a live
// primary, or that is out of sync while an in-sync node is reachable. A client that connects to the
// wrong node must not interrupt the right one.
func (s *Service) mayServe(ctx context.Context, v *metadata.View, vol *metapb.Volume, id block.VolumeID, node string) error {
	has, holder := copiesOf(v, id), v.Grant(id).GetNode()
	if len(has) == 0 {
		if err := mayBegin(v, vol, node); err != nil {
			return err
		}
	} else if has[node] == noCopy && node != holder {
		return fmt.Errorf("%w: node %q has no replica of volume %q; connect to node %s", block.ErrPrecondition, node, vol.GetName(), names(has.atLeast(behind)))
	}
	if node == holder {
		return nil
	}
	unsafe := s.consumes(v, id)
	holds := holder != "" && (len(has) == 0 || has[holder] != noCopy) && (!unsafe[holder] || unsafe[node])
	if holds && s.answersSince(ctx, v, holder, doubtAfter) && s.nodes.upFor(holder, yields) {
		return fmt.Errorf("%w: volume %q is served by node %q; connect there", block.ErrInUse, vol.GetName(), holder)
	}
	if has[node] == behind {
		if better := slices.DeleteFunc(has.atLeast(complete), func(n string) bool { return !s.answers(ctx, v, n) }); len(better) > 0 {
			return fmt.Errorf("%w: the replica of volume %q on node %q is out of sync; connect to node %s",
				block.ErrPrecondition, vol.GetName(), node, names(better))
		}
	}
	return nil
}

// mayBegin refuses a node that cannot be the first to serve a volume.
func mayBegin(v *metadata.View, vol *metapb.Volume, node string) error {
	n := v.Node(node)
	switch {
	case n == nil: // the state machine refuses it
	case !mayLie(vol, n):
		return fmt.Errorf("%w: volume %q is restricted to rack %q, but node %q is in rack %q; connect to a node in the volume's rack",
			block.ErrPrecondition, vol.GetName(), vol.GetRack(), node, n.GetRack())
	case !nodesWithDisks(v)[node]:
		return fmt.Errorf("%w: node %q has no disk; connect to a node with disks", block.ErrPrecondition, node)
	}
	return nil
}

// nodesWithDisks are those that can serve at all: a server without disks takes
// part in the metadata service only.
func nodesWithDisks(v *metadata.View) map[string]bool {
	equipped := map[string]bool{}
	for _, d := range v.Disks() {
		equipped[d.GetNode()] = true
	}
	return equipped
}

// names are nodes as they follow "connect to node".
func names(nodes []string) string {
	var list []string
	for _, name := range nodes {
		list = append(list, fmt.Sprintf("%q", name))
	}
	if len(list) == 1 {
		return list[0]
	}
	return fmt.Sprintf("one of %v", list)
}

// GetPrimary implements the API.
func (s *Service) GetPrimary(ctx context.Context, in *metapb.GetPrimaryRequest) (*metapb.GetPrimaryResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	vol, id, err := findID(v, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if v.Node(in.GetNode()) != nil {
		s.serving.entered(id, in.GetNode())
	}
	list := s.endpoints(ctx, v, id, in.GetNode())
	if len(list) == 0 {
		return nil, fmt.Errorf("%w: no node can serve volume %q now", block.ErrUnavailable, vol.GetName())
	}
	return &metapb.GetPrimaryResponse{Primary: list[0]}, nil
}

// endpoints returns the nodes to connect to, best first. It probes the first, and ranks again if
// that one is down.
func (s *Service) endpoints(ctx context.Context, v *metadata.View, id block.VolumeID, near string) (out []*metapb.Endpoint) {
	list := s.candidates(v, id, near)
	for len(list) > 0 && list[0].GetUp() && !s.answers(ctx, v, list[0].GetName()) {
		list = s.candidates(v, id, near)
	}
	if len(list) > 0 && len(v.Attachments(id)) > 0 { // so that a burst of clients spreads out
		s.serving.count(id, list[0].GetName())
	}
	for _, n := range list {
		out = append(out, &metapb.Endpoint{Node: n.GetName(), NbdAddress: n.GetNbdAddress(), NbdSocket: n.GetNbdSocket(), Away: !n.GetUp()})
	}
	return out
}

// mayLie reports whether a volume's policy allows a replica on a node.
func mayLie(v *metapb.Volume, n *metapb.Node) bool {
	return v.GetPolicy().GetAccess() != metapb.Policy_SAME_RACK || v.GetRack() == "" || n.GetRack() == v.GetRack()
}

// copyState is the state of a node's best replica of a volume.
type copyState int

const (
	noCopy   copyState = iota
	behind             // all of its replicas are marked out
	complete           // it has an in-sync replica
)

// copies maps each node with a replica of a volume to its state.
type copies map[string]copyState

func copiesOf(v *metadata.View, id block.VolumeID) copies {
	has := copies{}
	for _, m := range v.Copies(id) {
		if node := diskOf(v, m.GetDiskId()).GetNode(); node != "" {
			state := behind
			if m.GetState() == metapb.Member_IN {
				state = complete
			}
			has[node] = max(has[node], state)
		}
	}
	return has
}

// atLeast returns the sorted names of the nodes in that state or a better one.
func (c copies) atLeast(state copyState) (nodes []string) {
	for name, has := range c {
		if has >= state {
			nodes = append(nodes, name)
		}
	}
	slices.Sort(nodes)
	return nodes
}
