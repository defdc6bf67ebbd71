package service

import (
	"cmp"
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
	return mapOf(s.machine.View(), id)
}

// grant makes a node the primary of a volume.
func (s *Service) grant(ctx context.Context, c *metapb.GrantPrimary) error {
	if s.machine.View().Level() < metadata.LevelLosses {
		c.Why, c.Resigned = "", 0
	}
	_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: c}})
	if err == nil {
		s.nodes.heard(s.machine.View(), c.GetNode(), nil)
		s.nodes.settled(c.GetNode())
	}
	return err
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
	holds := holder != "" && (len(has) == 0 || has[holder] != noCopy) && !s.consumes(v, id)[holder]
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
	for _, n := range list {
		out = append(out, &metapb.Endpoint{Node: n.GetName(), NbdAddress: n.GetNbdAddress(), NbdSocket: n.GetNbdSocket(), Away: !n.GetUp()})
	}
	return out
}

// candidates returns the nodes that can serve a volume, ranked by: being up, being the primary,
// having an in-sync replica, having any replica, not consuming the volume, being in its rack, being
// near, and free space. It omits nodes without a disk, without a replica of a volume that has data,
// or outside the volume's required rack.
func (s *Service) candidates(v *metadata.View, id block.VolumeID, near string) []*metapb.Node {
	nodes, disks := s.eligible(v, id)
	room := map[string]int64{}
	for _, d := range disks {
		if d.GetNode() != "" && d.GetState() != metapb.Disk_FAILED {
			room[d.GetNode()] += d.GetAvailable()
		}
	}
	has, vol, primary, consumes := copiesOf(v, id), v.Volume(id), v.Grant(id).GetNode(), s.consumes(v, id)
	stays := func(n *metapb.Node) bool {
		return n.GetName() == primary && !consumes[primary] && s.nodes.upFor(primary, returns)
	}
	list := slices.DeleteFunc(nodes, func(n *metapb.Node) bool {
		_, hasDisk := room[n.GetName()]
		holds := has[n.GetName()] != noCopy
		return !(hasDisk && (holds || len(has) == 0 && mayLie(vol, n))) && !(n.GetName() == primary && (holds || n.GetUp()))
	})
	slices.SortStableFunc(list, func(a, b *metapb.Node) int {
		return cmp.Or(
			first(a.GetUp(), b.GetUp()),
			first(stays(a), stays(b)),
			cmp.Compare(has[b.GetName()], has[a.GetName()]),
			first(!consumes[a.GetName()], !consumes[b.GetName()]),
			first(a.GetRack() == vol.GetRack(), b.GetRack() == vol.GetRack()),
			first(a.GetName() == near, b.GetName() == near),
			cmp.Compare(room[b.GetName()], room[a.GetName()]))
	})
	return list
}

// eligible returns a volume's nodes and disks, so that the cost of a failover does not grow with
// the cluster. For a volume without replicas it returns all of them.
func (s *Service) eligible(v *metadata.View, id block.VolumeID) (nodes []*metapb.Node, disks []*metapb.Disk) {
	members := v.Copies(id)
	if len(members) == 0 {
		return s.nodes.all(v), s.nodes.disks(v)
	}
	names := []string{v.Grant(id).GetNode()}
	for _, m := range members {
		d := diskOf(v, m.GetDiskId())
		disks, names = append(disks, d), append(names, d.GetNode())
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if n := v.Node(name); n != nil {
			nodes = append(nodes, n)
		}
	}
	return s.nodes.asHeard(nodes), s.nodes.asReported(disks)
}

// consumes returns the nodes that have the volume attached as a device and have a buffered disk.
// They serve it only as a last resort: writing back the device's pages would need page cache for
// the image file, which can deadlock.
func (s *Service) consumes(v *metadata.View, id block.VolumeID) map[string]bool {
	attached, nodes := v.Attachments(id), map[string]bool{}
	if len(attached) == 0 {
		return nodes
	}
	_, disks := s.eligible(v, id)
	for _, d := range disks {
		uses := func(a *metapb.Attachment) bool { return a.GetDevice() && a.GetNode() == d.GetNode() }
		if d.GetIoMode() == "buffered" && slices.ContainsFunc(attached, uses) {
			nodes[d.GetNode()] = true
		}
	}
	return nodes
}

// first orders true before false.
func first(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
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
