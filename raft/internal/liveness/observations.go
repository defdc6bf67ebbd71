// Package liveness holds what heartbeats and probes tell the Raft leader about nodes and disks.
// None of it is replicated, and safety does not depend on it. See DESIGN.md.
package liveness

import (
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// Observations is the read-only side of a Tracker. Its main queries are:
//
//	Up             heard from within downAfter and no failed probe: it can serve
//	UpFor          up, and has not just returned: it is preferred again
//	HeardRecently  like Up, but ignoring probes: it still counts as a member
//	ShownUp        like Up, but a recorded outage outlasts an election: for reports
type Observations struct {
	self      string // the name of this server's node
	downAfter time.Duration
	clock     func() time.Time

	mu         sync.Mutex
	term       uint64 // of this leadership; earlier observations are discarded
	records    map[string]nodeRecord
	reports    map[string]*metapb.Disk        // by disk id
	conditions map[string][]*metapb.Condition // by node, as it reported last
	ports      replicaPorts
	absences   Absences
}

// nodeRecord is the liveness record of one node.
type nodeRecord struct {
	seen   time.Time // the last sign of life, or the start of the term
	heard  bool      // seen is a real sign of life
	silent bool      // it failed a probe and was not heard from since
	probed time.Time // when it last answered a probe
	back   time.Time // when it last returned from being down; zero: never

	markedOut bool // a replica on it was marked out since its last sign of life
	missing   bool // and it then failed a probe
	stopped   bool // it announced a clean stop, and has sent no heartbeat since
	returns   interruptions
	freezes   interruptions // as the node itself reports them

	settings *metapb.ServerSettings // of its last heartbeat
	slowness *slowness              // likewise; nil before the first
	mtus     map[string]uint32      // likewise; see MTUMismatch
	skew     time.Duration          // likewise; see ClockSkew

	verdicts verdicts // as Revision last found them
}

// Snapshot returns a copy that neither later reports nor the passing of time change.
func (o *Observations) Snapshot() *Observations {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.clock()
	return &Observations{
		self: o.self, downAfter: o.downAfter, clock: func() time.Time { return now }, term: o.term,
		records: maps.Clone(o.records), reports: maps.Clone(o.reports), conditions: maps.Clone(o.conditions), ports: o.ports.clone(),
		absences: o.absences,
	}
}

func (o *Observations) record(node string) nodeRecord {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.records[node]
}

// LastSeen returns when this leader last heard from a node (zero if never), and whether that time,
// or the start of the term, is within downAfter.
func (o *Observations) LastSeen(node string) (at time.Time, recent bool) {
	rec := o.record(node)
	if rec.heard {
		at = rec.seen
	}
	return at, o.clock().Sub(rec.seen) < o.downAfter
}

// HeardRecently reports whether a node's last heartbeat is younger than downAfter. Unlike Up, it
// ignores failed probes, so one lost probe does not change membership.
func (o *Observations) HeardRecently(node string) bool {
	_, recent := o.LastSeen(node)
	return recent
}

func (o *Observations) isUp(rec nodeRecord) bool {
	return !rec.silent && o.clock().Sub(rec.seen) < o.downAfter
}

// Up reports whether a node was heard from within downAfter and has not failed a probe since.
func (o *Observations) Up(node string) bool { return o.UpFor(node, 0) }

// UpFor reports whether a node is up and did not return from being down within d.
func (o *Observations) UpFor(node string, d time.Duration) bool {
	rec := o.record(node)
	return o.isUp(rec) && o.clock().Sub(rec.back) >= d
}

// heardWithin reports whether a node gave a real sign of life, or answered a probe, within d.
func (o *Observations) heardWithin(node string, d time.Duration) bool {
	rec := o.record(node)
	return rec.heard && o.clock().Sub(rec.seen) < d || o.clock().Sub(rec.probed) < d
}

// StillDown reports whether a node counts as up only because this leader is new. A grant to it
// would pass for a sign of life, and end its outage.
func (o *Observations) StillDown(v *metadata.View, node string) bool {
	heard, _ := o.LastSeen(node)
	return heard.IsZero() && v.Outage(node) != nil
}

// ShownUp reports whether a node is up for the purpose of reports. Unlike Up, it gives a node with
// a recorded outage no grace period after an election.
func (o *Observations) ShownUp(v *metadata.View, node string) bool {
	return o.Up(node) && (!o.StillDown(v, node) || node == o.self)
}

// Missing reports whether a node has failed the probe of Prober.MarkedOut. Only reports use it.
func (o *Observations) Missing(node string) bool { return o.record(node).missing }

// ShownNodes returns the registered nodes as reports show them.
func (o *Observations) ShownNodes(v *metadata.View) []*metapb.Node {
	list := o.WithLiveness(v.Nodes())
	for _, node := range list {
		node.Up = o.ShownUp(v, node.GetName())
	}
	return list
}

// WithLiveness replaces each node of a list with a copy that says whether it is up.
func (o *Observations) WithLiveness(list []*metapb.Node) []*metapb.Node {
	for i, node := range list {
		node = proto.CloneOf(node)
		at, _ := o.LastSeen(node.GetName())
		if node.Up = o.Up(node.GetName()); !at.IsZero() {
			node.SeenAt = at.UnixNano()
		}
		list[i] = node
	}
	return list
}

// Reported reports whether a node has sent a heartbeat in this term, and whether its last sign of
// life, or the start of the term, is younger than within.
func (o *Observations) Reported(node string, within time.Duration) (reported, recently bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	_, reported = o.conditions[node]
	return reported, o.clock().Sub(o.records[node].seen) < within
}

const (
	// unreachableAfter is three heartbeats. It is less than the default of downAfter, so the
	// leader gives up before it reports all other nodes as down.
	unreachableAfter = 6 * time.Second
	// neverReachedAfter applies until the first heartbeat of a term.
	neverReachedAfter = 20 * time.Second
)

// AllSilent reports whether this server, as the leader of a term, has long had no sign of life from
// any other node.
func (o *Observations) AllSilent(term uint64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	var last time.Time
	limit := neverReachedAfter
	for name, rec := range o.records {
		if name == o.self {
			continue
		}
		if rec.heard {
			limit = unreachableAfter
		}
		if rec.seen.After(last) {
			last = rec.seen
		}
	}
	return o.term == term && !last.IsZero() && o.clock().Sub(last) >= limit
}

// Conditions returns the conditions reported by nodes that are up. Those of other nodes may be out
// of date.
func (o *Observations) Conditions(v *metadata.View) (list []*metapb.Condition) {
	for _, node := range v.Nodes() {
		if o.Up(node.GetName()) {
			o.mu.Lock()
			list = append(list, o.conditions[node.GetName()]...)
			o.mu.Unlock()
		}
	}
	return list
}

// Settings returns the flags in a node's last heartbeat of this term, or nil.
func (o *Observations) Settings(node string) *metapb.ServerSettings { return o.record(node).settings }

// ClockSkew returns how far a node's clock was ahead of this server's at its last heartbeat, less
// the heartbeat's delay. It is 0 if that is unknown.
func (o *Observations) ClockSkew(node string) time.Duration { return o.record(node).skew }

// OwnSettings is like Settings, for this server.
func (o *Observations) OwnSettings() *metapb.ServerSettings { return o.Settings(o.self) }

// AgreedReplicas returns the --default-replicas of the servers that have this flag. It returns 0 if
// none has it, if they disagree, or if a server is down or has yet to report.
func (o *Observations) AgreedReplicas(v *metadata.View) (agreed uint32) {
	for _, n := range v.Nodes() {
		s := o.Settings(n.GetName())
		switch own := s.GetDefaultReplicas(); {
		case n.GetDeparture().GetStage() == metapb.Departure_GONE:
		case !o.HeardRecently(n.GetName()) || s == nil || own != 0 && agreed != 0 && own != agreed:
			return 0
		case own != 0:
			agreed = own
		}
	}
	return agreed
}

// OmitsErrors reports whether a node that is up has more errors than its report can hold.
func (o *Observations) OmitsErrors(node string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.isUp(o.records[node]) && slices.ContainsFunc(o.conditions[node], func(c *metapb.Condition) bool {
		return c.GetObject() == OmittedObject && c.GetSeverity() == metapb.Condition_ERROR
	})
}

// ObservedUnavailable reports whether this server, as the leader of a term, has itself observed
// that a disk is unavailable: orphaned, failed, hung, or on a node that was silent for downAfter.
// It is false until BeginTerm has run for that term.
func (o *Observations) ObservedUnavailable(v *metadata.View, disk string, term uint64) bool {
	d, failed := query.Disk(v, disk), o.Failed(v, disk)
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.term == term && (failed || o.clock().Sub(o.records[d.GetNode()].seen) >= o.downAfter)
}

// Failed reports whether a disk is orphaned or was last reported as failed or hung.
func (o *Observations) Failed(v *metadata.View, disk string) bool {
	d := query.Disk(v, disk)
	o.mu.Lock()
	defer o.mu.Unlock()
	if r := o.reports[disk]; r != nil && r.GetNode() == d.GetNode() {
		d = r
	}
	return d.GetState() == metapb.Disk_FAILED || d.GetImpairment() == metapb.Disk_HUNG
}

// Usable reports whether a disk can be used now: its node is up, and it has not failed.
func (o *Observations) Usable(v *metadata.View, d *metapb.Disk) bool {
	return o.Up(d.GetNode()) && !o.Failed(v, d.GetId())
}

// Unreachable reports whether a disk has failed, or its node was not heard from recently.
func (o *Observations) Unreachable(v *metadata.View, d *metapb.Disk) bool {
	return o.Failed(v, d.GetId()) || !o.HeardRecently(d.GetNode())
}

// Blocked reports whether part of a volume has no usable in-sync replica. It sends no probes.
func (o *Observations) Blocked(v *metadata.View, id block.VolumeID) bool {
	usable := func(disk string) bool { return o.Usable(v, query.Disk(v, disk)) }
	for _, disks := range query.InSyncDisks(v, id, usable) {
		if len(disks) == 0 {
			return true
		}
	}
	return false
}

// Disks returns the registered disks, as they reported last.
func (o *Observations) Disks(v *metadata.View) []*metapb.Disk { return o.WithReports(v.Disks()) }

// WithReports replaces each disk of a list with its latest report, and adds its impairment.
func (o *Observations) WithReports(list []*metapb.Disk) []*metapb.Disk {
	o.mu.Lock()
	defer o.mu.Unlock()
	for i, d := range list {
		if r := o.reports[d.GetId()]; r != nil && r.GetNode() == d.GetNode() {
			if placement.Leaves(d) || d.GetAssignedType() != "" || d.GetCorruption() != nil { // reports do not carry these
				r = proto.CloneOf(r)
				r.Drained, r.Lost, r.AssignedType, r.Corruption = d.GetDrained(), d.GetLost(), d.GetAssignedType(), d.GetCorruption()
			}
			list[i] = r
		}
		if impairment := o.impairmentOf(list[i]); impairment != list[i].GetImpairment() {
			list[i] = proto.CloneOf(list[i])
			list[i].Impairment = impairment
		}
	}
	return list
}

// Latest is like WithReports, for one disk.
func (o *Observations) Latest(d *metapb.Disk) *metapb.Disk {
	return o.WithReports([]*metapb.Disk{d})[0]
}

// Topology returns placement's view of the cluster, with the latest reports.
func (o *Observations) Topology(v *metadata.View) placement.Cluster {
	return placement.Cluster{Nodes: o.WithLiveness(v.Nodes()), Disks: o.Disks(v), Overcommit: v.Cluster().GetOvercommit()}
}

// ConfirmedUp is like Up, but needs a heartbeat: a new leader presumes that every node is up.
func (o *Observations) ConfirmedUp(node string) bool {
	heard, _ := o.LastSeen(node)
	return !heard.IsZero() && o.Up(node)
}

// Dependable reports whether the replicas on a disk can justify giving up other replicas. That
// excludes a reinstalled node until it has reported which disks it still has.
func (o *Observations) Dependable(v *metadata.View, d *metapb.Disk) bool {
	reinstalled := v.Node(d.GetNode()).GetReadmission().GetStage() != metapb.Readmission_STAGE_UNSPECIFIED
	return o.ConfirmedUp(d.GetNode()) && !reinstalled && !d.GetLost() && !o.Failed(v, d.GetId()) && !o.Latest(d).Stalled()
}
