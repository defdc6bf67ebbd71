package service

import (
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
)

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
// while no port is suspected. It is guarded by nodes.mu.
type replicaPorts struct {
	// By witness and target: since when the probes have failed; zero if the last one succeeded.
	reports     map[string]map[string]time.Time
	unreachable map[string]bool // the verdicts, by node
}

// witnessed records a node's probes of replica ports, and returns the nodes that it should probe.
func (n *nodes) witnessed(v *metadata.View, witness string, answers map[string]bool) (suspects []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	report := map[string]time.Time{}
	for target, answered := range answers {
		if target == witness || v.Node(target) == nil || len(report) == maxPortReports {
			continue
		}
		since := n.ports.reports[witness][target]
		if answered {
			since = time.Time{}
		} else if since.IsZero() {
			since = n.clock()
		}
		report[target] = since
	}
	if n.ports.reports == nil {
		n.ports.reports = map[string]map[string]time.Time{}
	}
	n.ports.reports[witness] = report
	n.discardPortReports()
	n.ports.decide(n.clock())
	return n.ports.suspectsFor(witness)
}

// discardPortReports drops the reports of nodes that are down, and the failures that the target's
// own silence explains.
func (n *nodes) discardPortReports() {
	for witness, report := range n.ports.reports {
		maps.DeleteFunc(report, func(target string, _ time.Time) bool {
			l := n.lives[target]
			return !n.isUp(l) || !n.ports.unreachable[target] && (!l.heard || n.clock().Sub(l.seen) >= portOwnerSilence)
		})
		if len(report) == 0 || !n.isUp(n.lives[witness]) {
			delete(n.ports.reports, witness)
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

// portUnreachable reports whether most servers fail to reach a node's replica port.
func (n *nodes) portUnreachable(node string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.ports.unreachable[node]
}

// brokenPaths returns the nodes whose replica ports a node fails to reach, although neither end is
// unreachable in general.
func (n *nodes) brokenPaths(from string) (to []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for target, since := range n.ports.reports[from] {
		if !since.IsZero() && n.clock().Sub(since) >= pathFailsAfter && !n.ports.unreachable[target] && !n.ports.unreachable[from] {
			to = append(to, target)
		}
	}
	slices.Sort(to)
	return to
}

// cutOff reports whether a primary on one node is known not to reach the replicas of another.
func (n *nodes) cutOff(from, to string) bool {
	return from != to && (n.portUnreachable(to) || slices.Contains(n.brokenPaths(from), to))
}
