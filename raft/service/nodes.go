package service

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// nodes is the leader's failure detector and its cache of the latest reports. It is not replicated,
// and safety does not depend on it. Its queries are:
//
//	up           heard from within downAfter and no failed probe: it can serve
//	upFor        up, and has not just returned: it is preferred again
//	lately       like up, but ignoring probes: it still counts as a member
//	heardWithin  gave a sign of life just now: it needs no probe
//	lost         this leader has itself observed that a disk is unavailable
type nodes struct {
	downAfter time.Duration
	clock     func() time.Time
	usage     usage

	mu      sync.Mutex
	term    uint64 // of this leadership; earlier observations are discarded
	lives   map[string]life
	reports map[string]*metapb.Disk        // by disk id
	wrong   map[string][]*metapb.Condition // by node, as it reported last
	ports   replicaPorts

	began     time.Time       // when the term's observations started
	inherited map[string]bool // the disks that were lost then, on nodes without an outage
}

// life is the liveness record of one node.
type life struct {
	seen   time.Time // the last sign of life, or the start of the term
	heard  bool      // seen is a real sign of life
	silent bool      // it failed a probe and was not heard from since
	probed time.Time // when it last answered a probe
	back   time.Time // when it last returned from being down; zero: never

	blamed  bool // a replica on it was marked out since its last sign of life
	returns interruptions
	freezes interruptions // as the node itself reports them
}

func newNodes(downAfter time.Duration, clock func() time.Time) *nodes {
	return &nodes{
		downAfter: downAfter, clock: clock,
		lives: map[string]life{}, reports: map[string]*metapb.Disk{}, wrong: map[string][]*metapb.Condition{},
	}
}

// begin resets all observations once per term, giving every node a grace period of downAfter.
func (n *nodes) begin(v *metadata.View, term uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.term == term {
		return
	}
	n.term = term
	clear(n.lives)
	clear(n.reports)
	clear(n.wrong)
	n.usage.reset()
	n.ports, n.began, n.inherited = replicaPorts{}, n.clock(), map[string]bool{}
	for _, d := range v.Disks() {
		if d.GetLost() && v.Outage(d.GetNode()) == nil {
			n.inherited[d.GetId()] = true
		}
	}
	for _, node := range v.Nodes() {
		n.lives[node.GetName()] = life{seen: n.clock()}
	}
}

// heard records a sign of life from a node, with any disks it reported. Unregistered nodes and
// disks are ignored, which bounds memory.
func (n *nodes) heard(v *metadata.View, node string, disks []*metapb.Disk) {
	if v.Node(node) == nil {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	l, known := n.lives[node]
	if known && !n.isUp(l) {
		l.back = n.clock()
	}
	if known && (!n.isUp(l) || l.blamed && n.clock().Sub(l.seen) >= missedBeat) {
		l.returns.add(n.clock())
	}
	l.seen, l.heard, l.silent, l.blamed = n.clock(), true, false, false
	n.lives[node] = l
	for _, d := range disks {
		if known := diskOf(v, d.GetId()); known.GetNode() == node {
			d = proto.CloneOf(d)
			d.Node = node
			n.reports[d.GetId()] = d
		}
	}
}

// omittedObject is the object of the condition that ends a truncated report, and counts the rest.
const omittedObject = "metrics"

// complains records the conditions that a registered node reports.
func (n *nodes) complains(v *metadata.View, node string, wrong []*metapb.Condition) {
	if v.Node(node) == nil {
		return
	}
	// A server of the first release calls its omitted conditions an error, whatever they are.
	if last := len(wrong) - 1; last > 0 && wrong[last].GetObject() == omittedObject {
		wrong[last].Severity = min(wrong[last].GetSeverity(), wrong[last-1].GetSeverity())
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.wrong[node] = wrong
}

// omitsErrors reports whether a node that is up has more errors than its report can hold.
func (n *nodes) omitsErrors(node string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.isUp(n.lives[node]) && slices.ContainsFunc(n.wrong[node], func(c *metapb.Condition) bool {
		return c.GetObject() == omittedObject && c.GetSeverity() == metapb.Condition_ERROR
	})
}

// complaints returns the conditions reported by nodes that are up. Those of other nodes may be out
// of date.
func (n *nodes) complaints(v *metadata.View) (list []*metapb.Condition) {
	for _, node := range v.Nodes() {
		if n.up(node.GetName()) {
			n.mu.Lock()
			list = append(list, n.wrong[node.GetName()]...)
			n.mu.Unlock()
		}
	}
	return list
}

func diskOf(v *metadata.View, id string) *metapb.Disk {
	u, err := block.ParseUUID(id)
	if err != nil {
		return nil
	}
	return v.Disk(block.DiskID{UUID: u})
}

// missed records that a node failed a probe sent at the given time. It returns false if the node
// was heard from since.
func (n *nodes) missed(node string, asked time.Time) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	l, known := n.lives[node]
	if !known || l.heard && l.seen.After(asked) {
		return false
	}
	l.silent = true
	n.lives[node] = l
	return true
}

// lastSeen returns when this leader last heard from a node (zero if never), and whether that time,
// or the start of the term, is within downAfter.
func (n *nodes) lastSeen(node string) (at time.Time, lately bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.lives[node]
	if l.heard {
		at = l.seen
	}
	return at, n.clock().Sub(l.seen) < n.downAfter
}

// lately is lastSeen's second result. It decides membership, whereas up decides who serves.
func (n *nodes) lately(node string) bool {
	_, lately := n.lastSeen(node)
	return lately
}

func (n *nodes) isUp(l life) bool { return !l.silent && n.clock().Sub(l.seen) < n.downAfter }

// up reports whether a node was heard from within downAfter and has not failed a probe since.
func (n *nodes) up(node string) bool { return n.upFor(node, 0) }

// upFor reports whether a node is up and did not return from being down within d.
func (n *nodes) upFor(node string, d time.Duration) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.lives[node]
	return n.isUp(l) && n.clock().Sub(l.back) >= d
}

// settled ends a returned node's probation, so that it keeps a volume it was just granted.
func (n *nodes) settled(node string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if l, known := n.lives[node]; known {
		l.back = time.Time{}
		n.lives[node] = l
	}
}

// heardWithin reports whether a node gave a real sign of life, or answered a probe, within d.
func (n *nodes) heardWithin(node string, d time.Duration) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.lives[node]
	return l.heard && n.clock().Sub(l.seen) < d || n.clock().Sub(l.probed) < d
}

// lost reports whether the leader of a term has itself observed that a disk is unavailable:
// orphaned, failed, hung, or on a node that was silent for downAfter. It is false until begin has run for
// that term.
func (n *nodes) lost(v *metadata.View, disk string, term uint64) bool {
	d, failed := diskOf(v, disk), n.failed(v, disk)
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.term == term && (failed || n.clock().Sub(n.lives[d.GetNode()].seen) >= n.downAfter)
}

// failed reports whether a disk is orphaned or was last reported as failed or hung.
func (n *nodes) failed(v *metadata.View, disk string) bool {
	d := diskOf(v, disk)
	n.mu.Lock()
	defer n.mu.Unlock()
	if r := n.reports[disk]; r != nil && r.GetNode() == d.GetNode() {
		d = r
	}
	return d.GetState() == metapb.Disk_FAILED || d.GetImpairment() == metapb.Disk_HUNG
}

// all are the registered nodes, with what the leader knows of them.
func (n *nodes) all(v *metadata.View) []*metapb.Node { return n.asHeard(v.Nodes()) }

func (n *nodes) asHeard(list []*metapb.Node) []*metapb.Node {
	for i, node := range list {
		node = proto.CloneOf(node)
		at, _ := n.lastSeen(node.GetName())
		if node.Up = n.up(node.GetName()); !at.IsZero() {
			node.SeenAt = at.UnixNano()
		}
		list[i] = node
	}
	return list
}

// disks are the registered disks, as they reported last.
func (n *nodes) disks(v *metadata.View) []*metapb.Disk { return n.asReported(v.Disks()) }

func (n *nodes) asReported(list []*metapb.Disk) []*metapb.Disk {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i, d := range list {
		if r := n.reports[d.GetId()]; r != nil && r.GetNode() == d.GetNode() {
			if placement.Leaves(d) || d.GetAssignedType() != "" || d.GetCorruption() != nil { // reports do not carry these
				r = proto.CloneOf(r)
				r.Drained, r.Lost, r.AssignedType, r.Corruption = d.GetDrained(), d.GetLost(), d.GetAssignedType(), d.GetCorruption()
			}
			list[i] = r
		}
		if impairment := n.impairmentOf(list[i]); impairment != list[i].GetImpairment() {
			list[i] = proto.CloneOf(list[i])
			list[i].Impairment = impairment
		}
	}
	return list
}

// cell returns placement's view of the cluster, with the latest reports.
func (n *nodes) cell(v *metadata.View) placement.Cell {
	return placement.Cell{Nodes: n.all(v), Disks: n.disks(v), Overcommit: v.Cluster().GetOvercommit()}
}

// forget drops what is known of a node that was removed.
func (n *nodes) forget(node string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.lives, node)
	delete(n.wrong, node)
}

// ListNodes implements the API.
func (s *Service) ListNodes(ctx context.Context, _ *metapb.ListNodesRequest) (*metapb.ListNodesResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	list := s.shownNodes(v)
	roles, outdated := s.roles(), outdated(v)
	for _, n := range list {
		n.Role, n.Outdated = roles[n.GetName()], outdated[n.GetName()]
	}
	return &metapb.ListNodesResponse{Nodes: list, Standings: s.standings(v)}, nil
}

// outdated counts the out-of-sync replicas of each node.
func outdated(v *metadata.View) map[string]int64 {
	count := map[string]int64{}
	for m := range v.Out() {
		count[diskOf(v, m.GetDiskId()).GetNode()]++
	}
	return count
}

// ListDisks implements the API. It lists a removed disk until its replicas are rebuilt.
func (s *Service) ListDisks(ctx context.Context, _ *metapb.ListDisksRequest) (*metapb.ListDisksResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	gone := func(d *metapb.Disk) bool { return d.GetRemoved() && d.GetRuns() == 0 }
	return &metapb.ListDisksResponse{Disks: slices.DeleteFunc(s.shownDisks(v, s.nodes.disks(v)), gone)}, nil
}

// shownDisks adds derived fields to disks: the runs left to move, and the problem of a disk whose
// node is down or that is impaired.
func (s *Service) shownDisks(v *metadata.View, list []*metapb.Disk) []*metapb.Disk {
	contents := v.Contents(placement.Leaves)
	for i, d := range list {
		node := d.GetNode()
		down := node != "" && d.GetProblem() == "" && !s.shownUp(v, node)
		if !down && !placement.Leaves(d) && !d.Impaired() {
			continue
		}
		d = proto.CloneOf(d)
		if d.Runs = contents[d.GetId()].Runs; down {
			d.Problem, d.Impairment = "node "+node+" is down", metapb.Disk_IMPAIRMENT_UNSPECIFIED
		} else if d.Impaired() {
			d.Problem = impairmentProblem(d)
		}
		list[i] = d
	}
	return list
}
