package service

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// An impaired disk has not failed, but makes too little progress. See "Impairments" in DESIGN.md.

const (
	// A node is flapping after flapCount interruptions within flapWindow, until it has stayed up for
	// twice their mean interval, but for at least flapHold and at most steadyAfter.
	flapCount  = 4
	flapWindow = 3 * time.Minute
	flapHold   = 15 * time.Second
	// missedBeat is a silence that shows that a heartbeat was at least a second late.
	missedBeat = 3 * time.Second
	// relearnTime is how long a new leader may need to find its predecessor's impairments again.
	relearnTime = 15 * time.Second
)

// interruptions holds the times at which a node last returned, the newest last.
type interruptions [flapCount]time.Time

func (i *interruptions) add(now time.Time) {
	copy(i[:], i[1:])
	i[flapCount-1] = now
}

func (i *interruptions) flapping(now time.Time) bool {
	last := i[flapCount-1]
	span := last.Sub(i[0])
	return !i[0].IsZero() && span <= flapWindow && now.Sub(last) < min(max(2*span/(flapCount-1), flapHold), steadyAfter)
}

// markedOut records that a primary gave up waiting for a replica on a node. If the node turns out
// to have been silent, that was an interruption, even one too short to count as an outage.
func (n *nodes) markedOut(node string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if l, known := n.lives[node]; known {
		l.blamed = true
		n.lives[node] = l
	}
}

// froze records the freezes that a node reports, by their ages in nanoseconds.
func (n *nodes) froze(node string, ages []int64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	l, known := n.lives[node]
	if !known {
		return
	}
	l.freezes = interruptions{}
	for _, age := range ages {
		if age >= 0 {
			l.freezes.add(n.clock().Add(-time.Duration(age)))
		}
	}
	n.lives[node] = l
}

func (l life) flapping(now time.Time) bool { return l.returns.flapping(now) || l.freezes.flapping(now) }

func (n *nodes) flapping(node string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.lives[node]
	return l.flapping(n.clock())
}

// impairmentOf returns the worst impairment of a reported disk and its node; mu is held.
func (n *nodes) impairmentOf(d *metapb.Disk) metapb.Disk_Impairment {
	l := n.lives[d.GetNode()]
	switch {
	case d.GetState() == metapb.Disk_FAILED:
		return metapb.Disk_IMPAIRMENT_UNSPECIFIED
	case d.GetImpairment() != metapb.Disk_HUNG && n.ports.unreachable[d.GetNode()]:
		return metapb.Disk_UNREACHABLE
	case !d.Impaired() && l.flapping(n.clock()):
		return metapb.Disk_FLAPPING
	}
	return d.GetImpairment()
}

// impairment returns the impairment of a registered disk.
func (n *nodes) impairment(d *metapb.Disk) metapb.Disk_Impairment {
	return n.asReported([]*metapb.Disk{d})[0].GetImpairment()
}

// reportedImpairment returns what a heartbeat may say of a disk. The other impairments are the
// leader's verdicts.
func reportedImpairment(in *metapb.ReportDisksRequest, disk string) metapb.Disk_Impairment {
	if i := in.GetImpairments()[disk]; i == metapb.Disk_HUNG || i == metapb.Disk_SLOW {
		return i
	}
	return metapb.Disk_IMPAIRMENT_UNSPECIFIED
}

// replaceable returns the impaired disks whose rebuild timer runs. If most disks are slow or
// flapping, the cluster is overloaded, and rebuilds would add to that.
func (n *nodes) replaceable(v *metadata.View) map[string]bool {
	ids, usable, impaired := map[string]bool{}, 0, 0
	disks := n.disks(v)
	for _, d := range disks {
		if d.GetState() != metapb.Disk_FAILED {
			usable++
		}
		if d.Impaired() {
			impaired++
		}
	}
	for _, d := range disks {
		if d.Stalled() || d.Impaired() && 2*impaired <= usable {
			ids[d.GetId()] = true
		}
	}
	return ids
}

// staysLost reports whether a heartbeat must not be committed for a disk, because that would end
// its rebuild although it has not recovered.
func (n *nodes) staysLost(v *metadata.View, in *metapb.ReportDisksRequest, reported *metapb.Disk) bool {
	known := diskOf(v, reported.GetId())
	if !known.GetLost() || known.GetNode() != in.GetNode() || known.GetState() == metapb.Disk_FAILED || reported.GetState() == metapb.Disk_FAILED {
		return false
	}
	now := &metapb.Disk{Node: in.GetNode(), Impairment: reportedImpairment(in, reported.GetId())}
	n.mu.Lock()
	defer n.mu.Unlock()
	inherited := n.inherited[known.GetId()] && n.clock().Sub(n.began) < relearnTime
	return inherited || n.impairmentOf(now) != metapb.Disk_IMPAIRMENT_UNSPECIFIED
}

// primaryHangs reports whether a volume's primary has an in-sync replica on a hung disk of its own.
func (s *Service) primaryHangs(v *metadata.View, id block.VolumeID) bool {
	return slices.ContainsFunc(v.Members(id), func(m *metapb.Member) bool {
		d := diskOf(v, m.GetDiskId())
		return m.GetState() == metapb.Member_IN && d.GetNode() == v.Grant(id).GetNode() && s.nodes.impairment(d) == metapb.Disk_HUNG
	})
}

// impairmentProblem is the problem that `gabion disk list` shows for an impaired disk.
func impairmentProblem(d *metapb.Disk) string {
	switch d.GetImpairment() {
	case metapb.Disk_HUNG:
		return "it completes no writes"
	case metapb.Disk_SLOW:
		return "a small write takes more than a second"
	case metapb.Disk_UNREACHABLE:
		return "the replica port of node " + d.GetNode() + " is unreachable"
	case metapb.Disk_FLAPPING:
		return "node " + d.GetNode() + " is flapping"
	default:
		return ""
	}
}
