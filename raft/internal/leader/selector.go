package leader

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/primaries"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// Selector chooses and grants the primaries of volumes. See "Choosing the primary" in DESIGN.md.
type Selector struct {
	Env
	Serving *liveness.Serving
	Paths   CutPaths
	// Answers reports whether a node is alive, probing it unless it was heard from within silence.
	Answers func(ctx context.Context, v *metadata.View, node string, silence time.Duration) bool
}

func (s *Selector) answers(ctx context.Context, v *metadata.View, node string) bool {
	return s.Answers(ctx, v, node, liveness.ProbeAfter)
}

// Endpoints returns the nodes to connect to, best first. It probes the first, and ranks again if
// that one is down.
func (s *Selector) Endpoints(ctx context.Context, v *metadata.View, id block.VolumeID, near string) (out []*metapb.Endpoint) {
	list := s.candidates(v, id, near)
	for len(list) > 0 && list[0].GetUp() && !s.answers(ctx, v, list[0].GetName()) {
		list = s.candidates(v, id, near)
	}
	if len(list) > 0 && len(v.Attachments(id)) > 0 { // so that a burst of clients spreads out
		s.Serving.AddLoad(id, list[0].GetName())
	}
	for _, n := range list {
		out = append(out, &metapb.Endpoint{Node: n.GetName(), NbdAddress: n.GetNbdAddress(), NbdSocket: n.GetNbdSocket(), Unreachable: !n.GetUp()})
	}
	return out
}

// candidates returns the nodes that can serve a volume, best first: those that are up, among them
// the primary, and the others as primaries.Rank orders them. entry is the client's server, if
// known.
func (s *Selector) candidates(v *metadata.View, id block.VolumeID, entry string) (list []*metapb.Node) {
	ranked := s.assess(v, id, entry)
	primaries.Rank(ranked, s.Serving.DistanceWeight())
	for _, c := range ranked {
		list = append(list, v.Node(c.Node))
	}
	stays := v.Grant(id).GetNode()
	safer := func(c primaries.Candidate) bool { return c.Fitness < primaries.Unsafe && s.Nodes.Up(c.Node) }
	if s.unsafeNodes(v, id)[stays] && slices.ContainsFunc(ranked, safer) || !s.Nodes.UpFor(stays, preferAfter) {
		stays = ""
	}
	list = s.Nodes.WithLiveness(list)
	slices.SortStableFunc(list, func(a, b *metapb.Node) int {
		return cmp.Or(query.TrueFirst(a.GetUp(), b.GetUp()), query.TrueFirst(a.GetName() == stays, b.GetName() == stays))
	})
	return list
}

// assess describes the nodes that can serve a volume. It omits nodes without a disk, without a
// replica of a volume that has data, or outside the volume's required rack. The order breaks ties:
// nodes in the volume's rack come first, then those with the most free space.
func (s *Selector) assess(v *metadata.View, id block.VolumeID, entry string) (list []primaries.Candidate) {
	nodes, disks := s.eligible(v, id)
	room, keepsData := map[string]int64{}, map[string]bool{}
	for _, d := range disks {
		if node := d.GetNode(); node != "" && d.GetState() != metapb.Disk_FAILED {
			room[node] += d.GetAvailable()
			keepsData[node] = keepsData[node] || !placement.Leaves(d)
		}
	}
	has, vol, primary, unsafe := replicaStatesOf(v, id), v.Volume(id), v.Grant(id).GetNode(), s.unsafeNodes(v, id)
	nodes = slices.DeleteFunc(nodes, func(n *metapb.Node) bool {
		_, hasDisk := room[n.GetName()]
		holds := has[n.GetName()] != noReplica
		return !(hasDisk && (holds || len(has) == 0 && allowsNode(vol, n))) && !(n.GetName() == primary && (holds || n.GetUp()))
	})
	slices.SortStableFunc(nodes, func(a, b *metapb.Node) int {
		return cmp.Or(query.TrueFirst(a.GetRack() == vol.GetRack(), b.GetRack() == vol.GetRack()), cmp.Compare(room[b.GetName()], room[a.GetName()]))
	})
	attachments, impaired := v.Attachments(id), s.impairedNodes(disks, has)
	local, cuts := query.LocalConsumer(vol, attachments).GetNode(), s.Paths.of(id, s.Clock())
	for _, n := range nodes {
		c := primaries.Candidate{Node: n.GetName(), Entry: n.GetName() == entry, Local: n.GetName() == local}
		switch {
		case len(has) > 0 && has[c.Node] == noReplica:
			c.Fitness = primaries.NoReplica
		case has[c.Node] == outOfSync:
			c.Fitness = primaries.OutOfSync
		case impaired[c.Node] == primaries.Hung:
			c.Fitness = primaries.Hung
		case unsafe[c.Node]:
			c.Fitness = primaries.Unsafe
		case c.Node != primary && cuts.leadTo(c.Node):
			c.Fitness = primaries.Unreached
		case impaired[c.Node] == primaries.Impaired, c.Node != primary && slices.ContainsFunc(cuts[c.Node].GetNodes(), s.Nodes.HeardRecently):
			c.Fitness = primaries.Impaired
		case !n.GetUp() || s.Serving.Health(n).Unready:
			c.Fitness = primaries.Unready
		case n.GetCordoned() || !keepsData[c.Node]:
			c.Fitness = primaries.Retiring
		case len(has) == 0 && !c.Local && vol.GetRack() != "" && vol.GetRack() != n.GetRack():
			c.Fitness = primaries.OtherRack
		}
		c.Distance, c.Load = consumerDistance(v, attachments, n), s.Serving.Load(c.Node, id)
		c.Overloaded = s.Serving.Health(n).Overloaded
		list = append(list, c)
	}
	primaries.FavourConsumers(list)
	return list
}

// impairedNodes rates the nodes of a volume's eligible disks as Fit, Impaired or Hung. A node's
// best disk decides, since the primary can mark the others out.
func (s *Selector) impairedNodes(disks []*metapb.Disk, has replicaStates) map[string]primaries.Fitness {
	rating := map[string]primaries.Fitness{}
	holdsReplica := func(node string) bool { return len(has) == 0 || has[node] != noReplica }
	for _, d := range disks {
		fitness := primaries.Fit
		switch {
		case d.GetState() == metapb.Disk_FAILED:
			continue
		case d.GetImpairment() == metapb.Disk_HUNG:
			fitness = primaries.Hung
		case d.Impaired() || slices.ContainsFunc(s.Nodes.BrokenPaths(d.GetNode()), holdsReplica):
			fitness = primaries.Impaired
		}
		if other, rated := rating[d.GetNode()]; !rated || fitness < other {
			rating[d.GetNode()] = fitness
		}
	}
	return rating
}

// consumerDistance returns how far a node is from the nearest consumer. A consumer's rack is known
// if it is a storage node or has registered.
func consumerDistance(v *metadata.View, attachments []*metapb.Attachment, n *metapb.Node) primaries.Distance {
	distance := primaries.Far
	for _, a := range attachments {
		if a.GetNode() == n.GetName() {
			return primaries.SameNode
		}
		if rack := cmp.Or(v.Node(a.GetNode()).GetRack(), v.Consumer(a.GetNode()).GetRack()); rack != "" && rack == n.GetRack() {
			distance = primaries.SameRack
		}
	}
	return distance
}

// eligible returns a volume's nodes and disks, so that the cost of a failover does not grow with
// the cluster. For a volume without replicas it returns all of them.
func (s *Selector) eligible(v *metadata.View, id block.VolumeID) (nodes []*metapb.Node, disks []*metapb.Disk) {
	replicas := v.Replicas(id)
	if len(replicas) == 0 {
		return s.Nodes.WithLiveness(v.Nodes()), s.Nodes.Disks(v)
	}
	names := []string{v.Grant(id).GetNode()}
	for _, m := range replicas {
		d := query.Disk(v, m.GetDiskId())
		disks, names = append(disks, d), append(names, d.GetNode())
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if n := v.Node(name); n != nil {
			nodes = append(nodes, n)
		}
	}
	return s.Nodes.WithLiveness(nodes), s.Nodes.WithReports(disks)
}

// unsafeNodes returns the nodes that have the volume attached as a device and have a buffered disk.
// They serve it only as a last resort: writing back the device's pages would need page cache for
// the image file, which can deadlock.
func (s *Selector) unsafeNodes(v *metadata.View, id block.VolumeID) map[string]bool {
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

// AsImpaired reports whether a node is no better than a volume's impaired primary. If all disks
// stall together, the volume must not circle among their nodes.
func (s *Selector) AsImpaired(v *metadata.View, id block.VolumeID, node string) bool {
	_, disks := s.eligible(v, id)
	rating := s.impairedNodes(disks, replicaStatesOf(v, id))
	primary := rating[v.Grant(id).GetNode()]
	return rating[node] == primaries.Hung || primary != primaries.Fit && rating[node] >= primary
}

// allowsNode reports whether a volume's policy allows a replica on a node.
func allowsNode(v *metapb.Volume, n *metapb.Node) bool {
	return v.GetPolicy().GetAccess() != metapb.Policy_SAME_RACK || v.GetRack() == "" || n.GetRack() == v.GetRack()
}

// replicaState is the state of a node's best replica of a volume.
type replicaState int

const (
	noReplica replicaState = iota
	outOfSync              // all of its replicas are marked out
	inSync                 // it has an in-sync replica
)

// replicaStates maps each node with a replica of a volume to its state.
type replicaStates map[string]replicaState

func replicaStatesOf(v *metadata.View, id block.VolumeID) replicaStates {
	has := replicaStates{}
	for _, m := range v.Replicas(id) {
		if node := query.Disk(v, m.GetDiskId()).GetNode(); node != "" {
			state := outOfSync
			if m.GetState() == metapb.Replica_IN {
				state = inSync
			}
			has[node] = max(has[node], state)
		}
	}
	return has
}

// atLeast returns the sorted names of the nodes in that state or a better one.
func (c replicaStates) atLeast(state replicaState) (nodes []string) {
	for name, has := range c {
		if has >= state {
			nodes = append(nodes, name)
		}
	}
	slices.Sort(nodes)
	return nodes
}

// While a primary is down, clients are directed to other nodes. After it comes back, it is
// preferred again once preferAfter has passed, but other nodes may take its volumes until
// yieldUntil has passed. The difference gives redirected clients time to connect.
const (
	preferAfter = 2 * time.Second
	yieldUntil  = 5 * time.Second
)

// CheckGrant refuses a node that has no replica of a volume with data, that would displace a live
// primary, or that is out of sync while an in-sync node is reachable. A client that connects to the
// wrong node must not interrupt the right one.
func (s *Selector) CheckGrant(ctx context.Context, v *metadata.View, vol *metapb.Volume, id block.VolumeID, node string) error {
	has, holder := replicaStatesOf(v, id), v.Grant(id).GetNode()
	if len(has) == 0 {
		if err := checkFirstPrimary(v, vol, node); err != nil {
			return err
		}
	} else if has[node] == noReplica && node != holder {
		return fmt.Errorf("%w: node %q has no replica of volume %q; connect to node %s", block.ErrPrecondition, node, vol.GetName(), nodeChoice(has.atLeast(outOfSync)))
	}
	if node == holder {
		return nil
	}
	unsafe := s.unsafeNodes(v, id)
	holds := holder != "" && (len(has) == 0 || has[holder] != noReplica) && (!unsafe[holder] || unsafe[node])
	if holds && s.Answers(ctx, v, holder, liveness.TakeoverProbeAfter) && s.Nodes.UpFor(holder, yieldUntil) {
		return fmt.Errorf("%w: volume %q is served by node %q; connect there", block.ErrInUse, vol.GetName(), holder)
	}
	if has[node] == outOfSync {
		if better := slices.DeleteFunc(has.atLeast(inSync), func(n string) bool { return !s.answers(ctx, v, n) }); len(better) > 0 {
			return fmt.Errorf("%w: the replica of volume %q on node %q is out of sync; connect to node %s",
				block.ErrPrecondition, vol.GetName(), node, nodeChoice(better))
		}
	}
	return nil
}

// checkFirstPrimary refuses a node that cannot be the first to serve a volume.
func checkFirstPrimary(v *metadata.View, vol *metapb.Volume, node string) error {
	n := v.Node(node)
	switch {
	case n == nil: // the state machine refuses it
	case !allowsNode(vol, n):
		return fmt.Errorf("%w: volume %q is restricted to rack %q, but node %q is in rack %q; connect to a node in the volume's rack",
			block.ErrPrecondition, vol.GetName(), vol.GetRack(), node, n.GetRack())
	case !query.NodesWithDisks(v)[node]:
		return fmt.Errorf("%w: node %q has no disk; connect to a node with disks", block.ErrPrecondition, node)
	}
	return nil
}

// nodeChoice formats nodes to follow "connect to node".
func nodeChoice(nodes []string) string {
	if len(nodes) == 1 {
		return strconv.Quote(nodes[0])
	}
	return fmt.Sprintf("one of %q", nodes)
}

// WhyMoved is the reason for a change of primary, or empty if the primary stays the same.
func (s *Selector) WhyMoved(v *metadata.View, id block.VolumeID, node string) string {
	switch holder := v.Grant(id).GetNode(); {
	case holder == "" || holder == node:
		return ""
	case !s.Nodes.Up(holder):
		return fmt.Sprintf("node %q does not answer", holder)
	case s.unsafeNodes(v, id)[holder]:
		return fmt.Sprintf("node %q has it attached as a device and uses buffered I/O", holder)
	default:
		return fmt.Sprintf("node %q was unreachable and has only just returned", holder)
	}
}

// Grant makes a node the primary of a volume.
func (s *Selector) Grant(ctx context.Context, c *metapb.GrantPrimary) error {
	before := s.View()
	_, err := s.Propose(ctx, &metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: c}})
	if err != nil {
		return err
	}
	s.Nodes.EndProbation(c.GetNode())
	if _, id, err := query.VolumeByID(before, c.GetVolumeId()); err == nil && len(before.Attachments(id)) > 0 {
		s.Serving.AddLoad(id, c.GetNode())
	}
	return nil
}

// GrantTo is a grant to a node that did not ask for it.
func GrantTo(n *metapb.Node, id block.VolumeID, why string) *metapb.GrantPrimary {
	return &metapb.GrantPrimary{VolumeId: id.String(), Node: n.GetName(), Process: n.GetProcess(), Why: why}
}

// Successor returns the next primary of a volume: the requested node, or the best candidate. It
// must be alive and have an in-sync replica.
func (s *Selector) Successor(v *metadata.View, id block.VolumeID, to string, alive func(node string) bool) (*metapb.Node, error) {
	if to != "" && v.Node(to) == nil {
		return nil, fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, to)
	}
	has, holder := replicaStatesOf(v, id), v.Grant(id).GetNode()
	for _, n := range s.candidates(v, id, "") {
		if n.GetName() == holder || to != "" && n.GetName() != to || len(has) > 0 && has[n.GetName()] != inSync {
			continue
		}
		if alive(n.GetName()) {
			return n, nil
		}
	}
	if to != "" {
		return nil, fmt.Errorf("%w: node %q cannot serve volume %q now: it is unreachable or has no in-sync replica; in-sync replicas are on nodes %v",
			block.ErrPrecondition, to, v.Volume(id).GetName(), has.atLeast(inSync))
	}
	return nil, fmt.Errorf("%w: no other node with an in-sync replica of volume %q is reachable", block.ErrPrecondition, v.Volume(id).GetName())
}

// ProbedSuccessor is like Successor, for a node that answers a probe.
func (s *Selector) ProbedSuccessor(ctx context.Context, v *metadata.View, id block.VolumeID, to string) (*metapb.Node, error) {
	return s.Successor(v, id, to, func(node string) bool { return s.answers(ctx, v, node) })
}

// ReplaceUnreachable grants a volume to another node if its primary is unreachable and a successor
// exists.
func (s *Selector) ReplaceUnreachable(ctx context.Context, v *metadata.View, id block.VolumeID) {
	holder := v.Grant(id).GetNode()
	if holder == "" || v.Volume(id) == nil || s.answers(ctx, v, holder) {
		return
	}
	next, err := s.ProbedSuccessor(ctx, v, id, "")
	if err == nil {
		err = s.Grant(ctx, GrantTo(next, id, fmt.Sprintf("node %q does not answer", holder)))
	}
	if err != nil {
		s.Log.Debug("cannot replace an unreachable primary", "volume_id", id, "node", holder, "err", err)
	}
}
