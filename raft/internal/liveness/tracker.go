package liveness

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"golang.org/x/sync/singleflight"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// Tracker is the leader's failure detector and its cache of the latest reports.
type Tracker struct {
	Observations
	Usage Usage

	// Guarded by mu:
	revision  uint64          // see Revision
	began     time.Time       // when the term's observations started
	inherited map[string]bool // the disks that were lost then, on nodes without an outage
}

// NewTracker returns the tracker of the node self. A node is down after downAfter of silence.
func NewTracker(self string, downAfter time.Duration, clock func() time.Time) *Tracker {
	return &Tracker{Observations: Observations{
		self: self, downAfter: downAfter, clock: clock,
		records: map[string]nodeRecord{}, reports: map[string]*metapb.Disk{}, conditions: map[string][]*metapb.Condition{},
	}}
}

// BeginTerm resets all observations once per term, giving every node a grace period of downAfter.
func (t *Tracker) BeginTerm(v *metadata.View, term uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.term == term {
		return
	}
	t.term = term
	t.revision++
	clear(t.records)
	clear(t.reports)
	clear(t.conditions)
	t.Usage.reset()
	t.ports, t.began, t.inherited, t.absences = replicaPorts{}, t.clock(), map[string]bool{}, inheritedAbsences(v)
	for _, d := range v.Disks() {
		if d.GetLost() && v.Outage(d.GetNode()) == nil {
			t.inherited[d.GetId()] = true
		}
	}
	for _, node := range v.Nodes() {
		t.records[node.GetName()] = nodeRecord{seen: t.clock()}
	}
}

// Heard records a sign of life from a node, with any disks it reported. Unregistered nodes and
// disks are ignored, which bounds memory.
func (t *Tracker) Heard(v *metadata.View, node string, disks []*metapb.Disk) {
	if v.Node(node) == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	rec, known := t.records[node]
	if !rec.heard || !t.isUp(rec) { // also if no call of Revision saw it down
		t.revision++
	}
	if known && !t.isUp(rec) {
		rec.back = t.clock()
	}
	if known && !rec.stopped && (!t.isUp(rec) || rec.markedOut && t.clock().Sub(rec.seen) >= missedBeat) {
		rec.returns.add(t.clock())
	}
	rec.seen, rec.heard, rec.silent, rec.markedOut, rec.missing = t.clock(), true, false, false, false
	t.records[node] = rec
	for _, d := range disks {
		if known := query.Disk(v, d.GetId()); known.GetNode() == node {
			d = proto.CloneOf(d)
			d.Node = node
			if !sameReport(t.reports[d.GetId()], d) {
				t.revision++
			}
			t.reports[d.GetId()] = d
		}
	}
}

// OmittedObject is the object of the condition that ends a truncated report, and counts the rest.
const OmittedObject = "metrics"

// Report records the conditions, freezes, latencies and probes of replica ports in a registered
// node's heartbeat. It returns the nodes whose ports that node should probe.
func (t *Tracker) Report(v *metadata.View, in *metapb.ReportDisksRequest) (suspects []string) {
	if v.Node(in.GetNode()) == nil {
		return nil
	}
	var freezes interruptions
	for _, age := range in.GetFreezeAges() {
		if age >= 0 {
			freezes.add(t.clock().Add(-time.Duration(age)))
		}
	}
	t.update(in.GetNode(), func(r *nodeRecord) {
		slow := slownessOf(in)
		if slow.blocks() || r.slowness.blocks() {
			t.revision++
		}
		r.freezes, r.settings, r.stopped, r.slowness, r.mtus = freezes, in.GetSettings(), false, slow, in.GetMtuMismatches()
		if r.skew = 0; in.GetSentAt() != 0 {
			r.skew = time.Unix(0, in.GetSentAt()).Sub(t.clock())
		}
	})
	t.mu.Lock()
	defer t.mu.Unlock()
	if !sameConditions(t.conditions[in.GetNode()], in.GetConditions()) {
		t.revision++
	}
	t.conditions[in.GetNode()] = in.GetConditions()
	return t.recordPorts(v, in.GetNode(), in.GetReplicaPorts())
}

// update changes the record of a node, if it has one.
func (t *Tracker) update(node string, change func(*nodeRecord)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r, known := t.records[node]; known {
		change(&r)
		t.records[node] = r
	}
}

// ProbeFailed records that a node failed a probe sent at the given time. It returns false if the
// node was heard from since.
func (t *Tracker) ProbeFailed(node string, sent time.Time) (down bool) {
	t.update(node, func(r *nodeRecord) {
		down = !r.heard || !r.seen.After(sent)
		r.silent = r.silent || down
	})
	return down
}

// probeAnswered does not postpone the time at which a node counts as down: a server that is
// reachable but reaches no other can neither serve nor resign.
func (t *Tracker) probeAnswered(node string) {
	t.update(node, func(r *nodeRecord) { r.probed = t.clock() })
}

// Stopped records that a node's server stops on request, so that its return is no interruption.
func (t *Tracker) Stopped(node string) { t.update(node, func(r *nodeRecord) { r.stopped = true }) }

// EndProbation lets a node that has just returned keep a volume that it was granted.
func (t *Tracker) EndProbation(node string) {
	t.update(node, func(r *nodeRecord) { r.back = time.Time{} })
}

// Forget drops what is known of a node that was removed.
func (t *Tracker) Forget(node string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.records, node)
	delete(t.conditions, node)
	t.revision++
}

const (
	// ProbeAfter is how long a node may be silent before a decision that depends on it triggers a
	// probe.
	ProbeAfter = 250 * time.Millisecond
	// TakeoverProbeAfter replaces ProbeAfter when another node wants to take over, which suggests
	// that it failed to reach this one.
	TakeoverProbeAfter = 10 * time.Millisecond
	// ProbeTimeout is the timeout of a probe.
	ProbeTimeout = 500 * time.Millisecond
)

// Prober checks on demand whether a node's server is alive.
type Prober struct {
	Nodes *Tracker
	View  func() *metadata.View
	// ProcessAt returns the id of the process at a node's registered address, or "" if that
	// server has none.
	ProcessAt func(context.Context, *metapb.Node) (string, error)
	// LastRaftAnswer returns when a node last answered this server's Raft traffic.
	LastRaftAnswer func(node string) time.Time
	Lifetime       context.Context // of the server: a shared probe outlives its first caller
	Log            *slog.Logger

	inFlight singleflight.Group // by node
}

// Answers reports whether a node's server is alive. It probes a node that was not heard from
// recently, sharing the probe among callers. A node that fails the probe counts as down, without
// further probes, until it is heard from again. Failures are thus detected on demand, and an idle
// cluster sends no probes.
func (p *Prober) Answers(ctx context.Context, v *metadata.View, node string) bool {
	return p.AnswersSince(ctx, v, node, ProbeAfter)
}

// AnswersSince is like Answers, but probes after the given period of silence.
func (p *Prober) AnswersSince(ctx context.Context, v *metadata.View, node string, silence time.Duration) bool {
	if node == p.Nodes.self || v.Node(node).GetMetadataAddress() == "" || !p.Nodes.Up(node) || p.Nodes.heardWithin(node, silence) {
		return p.Nodes.Up(node)
	}
	done := p.inFlight.DoChan(node, func() (any, error) {
		began := p.Nodes.clock()
		if err := p.fails(p.View().Node(node)); err != nil && p.Nodes.ProbeFailed(node, began) {
			p.Log.Info("node did not answer a probe; other nodes may take over its volumes", "node", node, "err", err)
		}
		return nil, nil
	})
	select {
	case <-done:
	case <-ctx.Done():
	}
	return p.Nodes.Up(node)
}

// fails probes a node, and returns an error unless there is a sign that the node is alive.
func (p *Prober) fails(n *metapb.Node) error {
	ctx, cancel := context.WithTimeout(p.Lifetime, ProbeTimeout)
	defer cancel()
	halfway := time.Now().Add(ProbeTimeout / 2)
	switch err := p.Probe(ctx, n); {
	case err == nil:
		p.Nodes.probeAnswered(n.GetName())
	case p.LastRaftAnswer(n.GetName()).After(halfway): // too busy for a new connection, but alive
	case p.Lifetime.Err() == nil:
		return err
	}
	return nil
}

// MarkedOut records that a primary gave up waiting for a replica on a node. If the node turns out
// to have been silent, that was an interruption, even one too short to count as an outage.
// It also probes the node, so that reports do not say that a dead node resyncs.
func (p *Prober) MarkedOut(n *metapb.Node) {
	node, first := n.GetName(), false
	p.Nodes.update(node, func(r *nodeRecord) { first, r.markedOut = !r.markedOut, true })
	if first && node != p.Nodes.self && n.GetMetadataAddress() != "" {
		go func() {
			if p.fails(n) != nil {
				p.Nodes.update(node, func(r *nodeRecord) { r.missing = r.markedOut })
			}
		}()
	}
}

// Probe returns nil if the registered server of a node answers.
func (p *Prober) Probe(ctx context.Context, n *metapb.Node) error {
	process, err := p.ProcessAt(ctx, n)
	if err == nil && process != "" && process != n.GetProcess() {
		err = fmt.Errorf("%w: its server has restarted and is not registered yet", block.ErrUnavailable)
	}
	return err
}

// CheckClone refuses a new process while the node's registered process still answers: one of them
// runs on a cloned machine, with the same directory and disks. This delays a normal restart only if
// the old address drops packets.
func (p *Prober) CheckClone(ctx context.Context, n *metapb.Node, process string) error {
	if process == "" || process == n.GetProcess() || n.GetMetadataAddress() == "" || !p.Nodes.Up(n.GetName()) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, ProbeTimeout)
	defer cancel()
	if runs, err := p.ProcessAt(ctx, n); err != nil || runs == "" || runs != n.GetProcess() {
		return nil
	}
	return fmt.Errorf("%w: another server of node %q runs at %s: if this machine is a clone of that one, give this server another name, an empty --data and empty disks",
		block.ErrInUse, n.GetName(), n.GetMetadataAddress())
}

// verdicts is what the leader concludes about a node from its record and the time.
type verdicts struct{ recent, up, flapping, failsProbes bool }

// Revision returns a number that rises whenever a query of the observations may give a different
// answer. It ignores the times of heartbeats, the texts of conditions, and changes of free space
// within a percent of a disk. Time alone changes verdicts, so it visits every node.
func (t *Tracker) Revision() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.clock()
	for node, rec := range t.records {
		recent := now.Sub(rec.seen) < t.downAfter
		is := verdicts{recent: recent, up: recent && !rec.silent, flapping: rec.flapping(now)}
		for _, since := range t.ports.reports[node] {
			is.failsProbes = is.failsProbes || !since.IsZero()
		}
		// Failed probes turn into verdicts as they age, so they count as a constant change.
		if is != rec.verdicts || is.failsProbes {
			rec.verdicts, t.revision = is, t.revision+1
			t.records[node] = rec
		}
	}
	return t.revision
}

// sameReport reports whether a disk's next report leaves the revision alone.
func sameReport(last, next *metapb.Disk) bool {
	percent := func(d *metapb.Disk) int64 { return d.GetAvailable() / max(d.GetCapacity()/100, 1) }
	if last == nil || percent(last) != percent(next) || placement.AboveHighWater(last) != placement.AboveHighWater(next) {
		return false
	}
	if last.GetAvailable() != next.GetAvailable() {
		next = proto.CloneOf(next)
		next.Available = last.GetAvailable()
	}
	return proto.Equal(last, next)
}

func sameConditions(a, b []*metapb.Condition) bool {
	return slices.EqualFunc(a, b, func(a, b *metapb.Condition) bool {
		return a.GetObject() == b.GetObject() && a.GetVolumeId() == b.GetVolumeId() && a.GetSeverity() == b.GetSeverity() &&
			(a.ResyncLeft == nil) == (b.ResyncLeft == nil)
	})
}
