package liveness

import (
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// An impaired disk has not failed, but makes too little progress. See "Impairments" in DESIGN.md.

const (
	// A node is flapping after FlapCount interruptions within FlapWindow, until it has stayed up for
	// twice their mean interval, but for at least flapHold and at most steadyAfter.
	FlapCount  = 4
	FlapWindow = 3 * time.Minute
	flapHold   = 15 * time.Second
	// missedBeat is a silence that shows that a heartbeat was at least a second late.
	missedBeat = 3 * time.Second
	// relearnTime is how long a new leader may need to find its predecessor's impairments again.
	relearnTime = 15 * time.Second
)

// interruptions holds the times at which a node last returned, the newest last.
type interruptions [FlapCount]time.Time

func (i *interruptions) add(now time.Time) {
	copy(i[:], i[1:])
	i[FlapCount-1] = now
}

func (i *interruptions) flapping(now time.Time) bool {
	last := i[FlapCount-1]
	span := last.Sub(i[0])
	return !i[0].IsZero() && span <= FlapWindow && now.Sub(last) < min(max(2*span/(FlapCount-1), flapHold), steadyAfter)
}

func (rec nodeRecord) flapping(now time.Time) bool {
	return rec.returns.flapping(now) || rec.freezes.flapping(now)
}

// Flapping reports whether a node keeps failing and returning.
func (o *Observations) Flapping(node string) bool { return o.record(node).flapping(o.clock()) }

// impairmentOf returns the worst impairment of a reported disk and its node; mu is held.
func (o *Observations) impairmentOf(d *metapb.Disk) metapb.Disk_Impairment {
	rec := o.records[d.GetNode()]
	switch {
	case d.GetState() == metapb.Disk_FAILED:
		return metapb.Disk_IMPAIRMENT_UNSPECIFIED
	case d.GetImpairment() != metapb.Disk_HUNG && o.ports.unreachable[d.GetNode()]:
		return metapb.Disk_UNREACHABLE
	case !d.Impaired() && rec.flapping(o.clock()):
		return metapb.Disk_FLAPPING
	case !d.Impaired() && d.GetErrors().GetFailure() != "":
		return metapb.Disk_FAILING
	}
	return d.GetImpairment()
}

// ReportedImpairment returns what a heartbeat may say of a disk. The other impairments are the
// leader's verdicts.
func ReportedImpairment(in *metapb.ReportDisksRequest, disk string) metapb.Disk_Impairment {
	if i := in.GetImpairments()[disk]; i == metapb.Disk_HUNG || i == metapb.Disk_SLOW {
		return i
	}
	return metapb.Disk_IMPAIRMENT_UNSPECIFIED
}

// StaysLost reports whether a heartbeat must not be committed for a disk, because that would end
// its rebuild although it has not recovered.
func (t *Tracker) StaysLost(v *metadata.View, in *metapb.ReportDisksRequest, reported *metapb.Disk) bool {
	known := query.Disk(v, reported.GetId())
	if !known.GetLost() || known.GetNode() != in.GetNode() || reported.GetState() == metapb.Disk_FAILED {
		return false
	}
	if failing := in.GetErrors()[reported.GetId()].GetFailure() != ""; failing || known.GetState() == metapb.Disk_FAILED {
		return failing
	}
	now := &metapb.Disk{Node: in.GetNode(), Impairment: ReportedImpairment(in, reported.GetId())}
	t.mu.Lock()
	defer t.mu.Unlock()
	inherited := t.inherited[known.GetId()] && t.clock().Sub(t.began) < relearnTime
	return inherited || t.impairmentOf(now) != metapb.Disk_IMPAIRMENT_UNSPECIFIED
}

// PrimaryHangs reports whether a volume's primary has an in-sync replica on a hung disk of its own.
func (o *Observations) PrimaryHangs(v *metadata.View, id block.VolumeID) bool {
	return slices.ContainsFunc(v.ReplicaRecords(id), func(m *metapb.Replica) bool {
		d := query.Disk(v, m.GetDiskId())
		return m.GetState() == metapb.Replica_IN && d.GetNode() == v.Grant(id).GetNode() && o.Latest(d).GetImpairment() == metapb.Disk_HUNG
	})
}

const (
	// A witness's probes of a replica port must fail for this long before they count against the
	// port, or against the path between the two nodes.
	portFailsAfter = 6 * time.Second
	pathFailsAfter = 15 * time.Second
	// Failed probes say nothing about the port of a node that was itself silent for this long.
	portOwnerSilence = 5 * time.Second

	maxPortReports = 32 // of one witness
	maxSuspects    = 8  // in one answer
	maxWitnesses   = 8  // that the leader recruits for one suspect
)

// replicaPorts holds what servers report about each other's replica ports. Servers report nothing
// while no port is suspected. It is guarded by Observations.mu.
type replicaPorts struct {
	// By witness and target: since when the probes have failed; zero if the last one succeeded.
	reports     map[string]map[string]time.Time
	unreachable map[string]bool // the verdicts, by node
}

func (p *replicaPorts) clone() replicaPorts {
	reports := make(map[string]map[string]time.Time, len(p.reports))
	for witness, report := range p.reports {
		reports[witness] = maps.Clone(report)
	}
	return replicaPorts{reports, maps.Clone(p.unreachable)}
}

// recordPorts records a node's probes of replica ports, and returns the nodes that it should probe;
// mu is held.
func (t *Tracker) recordPorts(v *metadata.View, witness string, answers map[string]bool) (suspects []string) {
	report := map[string]time.Time{}
	for target, answered := range answers {
		if target == witness || v.Node(target) == nil || len(report) == maxPortReports {
			continue
		}
		since := t.ports.reports[witness][target]
		if answered {
			since = time.Time{}
		} else if since.IsZero() {
			since = t.clock()
		}
		report[target] = since
	}
	if t.ports.reports == nil {
		t.ports.reports = map[string]map[string]time.Time{}
	}
	t.ports.reports[witness] = report
	t.discardPortReports()
	t.ports.decide(t.clock())
	return t.ports.suspectsFor(witness)
}

// discardPortReports drops the reports of nodes that are down, and the failures that the target's
// own silence explains.
func (t *Tracker) discardPortReports() {
	for witness, report := range t.ports.reports {
		maps.DeleteFunc(report, func(target string, _ time.Time) bool {
			rec := t.records[target]
			return !t.isUp(rec) || !t.ports.unreachable[target] && (!rec.heard || t.clock().Sub(rec.seen) >= portOwnerSilence)
		})
		if len(report) == 0 || !t.isUp(t.records[witness]) {
			delete(t.ports.reports, witness)
		}
	}
}

// decide finds the unreachable ports. The second vote excludes the nodes that the first one found
// unreachable, so that the two halves of a partition do not condemn each other.
func (p *replicaPorts) decide(now time.Time) { p.unreachable = p.vote(now, p.vote(now, nil)) }

// vote returns the nodes whose port fails for at least two witnesses, and for most of them. A
// witness that reaches no port at all has no vote.
func (p *replicaPorts) vote(now time.Time, excluded map[string]bool) map[string]bool {
	against, inFavour := map[string]int{}, map[string]int{}
	for witness, report := range p.reports {
		credible := !excluded[witness] && slices.ContainsFunc(slices.Collect(maps.Values(report)), time.Time.IsZero)
		for target, since := range report {
			if since.IsZero() {
				inFavour[target]++
			} else if credible && now.Sub(since) >= portFailsAfter {
				against[target]++
			}
		}
	}
	unreachable := map[string]bool{}
	for target, votes := range against {
		if votes >= 2 && votes > inFavour[target] {
			unreachable[target] = true
		}
	}
	return unreachable
}

// suspectsFor returns the nodes that some probe failed to reach, and that need this witness.
func (p *replicaPorts) suspectsFor(witness string) (list []string) {
	witnesses, suspected := map[string]int{}, map[string]bool{}
	for other, report := range p.reports {
		for target, since := range report {
			if other != witness {
				witnesses[target]++
			}
			if !since.IsZero() && target != witness {
				suspected[target] = true
			}
		}
	}
	for _, target := range slices.Sorted(maps.Keys(suspected)) {
		if witnesses[target] < maxWitnesses && len(list) < maxSuspects {
			list = append(list, target)
		}
	}
	return list
}

// PortUnreachable reports whether most servers fail to reach a node's replica port.
func (o *Observations) PortUnreachable(node string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.ports.unreachable[node]
}

// BrokenPaths returns the nodes whose replica ports a node fails to reach, although neither end is
// unreachable in general.
func (o *Observations) BrokenPaths(from string) (to []string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for target, since := range o.ports.reports[from] {
		if !since.IsZero() && o.clock().Sub(since) >= pathFailsAfter && !o.ports.unreachable[target] && !o.ports.unreachable[from] {
			to = append(to, target)
		}
	}
	slices.Sort(to)
	return to
}

// MTUMismatch returns the MTU that one node uses towards another if its last probe found that only
// small packets pass, and otherwise 0.
func (o *Observations) MTUMismatch(from, to string) int {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.ports.reports[from][to].IsZero() {
		return 0
	}
	return int(o.records[from].mtus[to])
}

// CutOff reports whether a primary on one node is known not to reach the replicas of another.
func (o *Observations) CutOff(from, to string) bool {
	return from != to && (o.PortUnreachable(to) || slices.Contains(o.BrokenPaths(from), to))
}
