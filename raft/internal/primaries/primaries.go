// Package primaries decides which node should be the primary of a volume. It is pure. See "Choosing
// the primary" in raft/internal/leader/DESIGN.md.
package primaries

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
)

// Fitness says whether a node should serve a volume at all. It outweighs load and distance.
type Fitness int

// From best to worst.
const (
	Fit       Fitness = iota
	OtherRack         // the first replica would go to this node, but should be in another rack
	Retiring          // the node is cordoned, or its replica is being drained
	Unready           // its server is starting or stopping
	Impaired          // its disk is slow, its server flaps, or it is cut off on the replica port
	Unreached         // the server of one of the volume's clients cannot reach it
	Unsafe            // it uses the volume as a kernel device, and its disks are buffered
	Hung              // its disk completes no writes
	OutOfSync
	NoReplica
)

// Distance is how far a node is from the nearest consumer of a volume.
type Distance int

// From nearest to farthest.
const (
	SameNode Distance = iota
	SameRack
	Far
)

// Candidate is a node that might serve a volume.
type Candidate struct {
	Node       string
	Fitness    Fitness
	Distance   Distance
	Load       int  // the attached volumes that it serves, without this one
	Entry      bool // a client of the volume is connected to it
	Local      bool // it has a consumer, and should serve the volume whatever its Load
	Overloaded bool // its server is short of CPU or bandwidth
}

// FavourConsumers makes the consumers' nodes Local, except overloaded ones that another node can relieve.
func FavourConsumers(list []Candidate) {
	relief := slices.ContainsFunc(list, func(c Candidate) bool { return c.Fitness == Fit && !c.Overloaded })
	for i, c := range list {
		list[i].Local = c.Local || c.Distance == SameNode && !(c.Overloaded && relief)
	}
}

// Weight is the difference in load that one step of Distance makes up for.
type Weight int

// WeightFor returns the Weight in a cluster with so many attached volumes and nodes. At least 2 is
// needed for two nodes of equal load to swap volumes.
func WeightFor(volumes, nodes int) Weight { return Weight(max(2, volumes/max(1, nodes)/10)) }

func (w Weight) cost(c Candidate) int { return c.Load + int(w)*int(c.Distance) }

// compare orders the better candidate first.
func (w Weight) compare(a, b Candidate) int {
	return cmp.Or(
		cmp.Compare(a.Fitness, b.Fitness),
		query.TrueFirst(a.Local, b.Local),
		cmp.Compare(w.cost(a), w.cost(b)),
		cmp.Compare(a.Distance, b.Distance),
		cmp.Compare(a.hops(), b.hops()))
}

// hops counts the relays between the volume's client and the candidate.
func (c Candidate) hops() int {
	if c.Entry {
		return 0
	}
	return 1
}

// Rank sorts the candidates for a volume that needs a new primary, best first, and keeps the order
// of equals. A client's own server counts as the least loaded, because it can serve without a relay.
func Rank(list []Candidate, w Weight) {
	least := math.MaxInt
	for _, c := range list {
		if c.Fitness == Fit {
			least = min(least, c.Load)
		}
	}
	favour := func(c Candidate) Candidate {
		if c.Entry {
			c.Load = min(c.Load, least)
		}
		return c
	}
	slices.SortStableFunc(list, func(a, b Candidate) int { return w.compare(favour(a), favour(b)) })
}

// Volume is an attached volume that may be handed over now.
type Volume struct {
	ID      block.VolumeID
	Primary Candidate
	Others  []Candidate
}

// Handover is a planned change of primary.
type Handover struct {
	Volume   block.VolumeID
	From, To Candidate
	// Waiter is the node whose clients wait because it cannot reach From; empty: none.
	Waiter string
}

// Balance returns up to limit handovers, the most useful first.
//
// While the nodes stay as they are, it cannot oscillate. Each handover either leaves an unfit node for a fit one, or reaches a
// local node from another, or lowers the sum of all volumes' weighted distances and half the squares of all
// nodes' loads.
func Balance(volumes []Volume, w Weight, limit int) (plan []Handover) {
	type proposal struct {
		Handover
		volume *Volume
	}
	var proposals []proposal
	for i := range volumes {
		if h, ok := w.best(&volumes[i], nil); ok {
			proposals = append(proposals, proposal{h, &volumes[i]})
		}
	}
	slices.SortStableFunc(proposals, func(a, b proposal) int {
		return cmp.Or(
			cmp.Compare(b.From.Fitness, a.From.Fitness),
			cmp.Compare(w.gain(b.Handover), w.gain(a.Handover)),
			cmp.Compare(a.To.hops()-a.From.hops(), b.To.hops()-b.From.hops()))
	})
	added := map[string]int{}
	for _, p := range proposals {
		if h, ok := w.best(p.volume, added); ok && len(plan) < limit {
			plan = append(plan, h)
			added[h.From.Node]--
			added[h.To.Node]++
		}
	}
	return plan
}

// best returns the best worthwhile handover of a volume, given the load that the plan adds to nodes.
func (w Weight) best(v *Volume, added map[string]int) (best Handover, found bool) {
	for _, to := range v.Others {
		h := Handover{Volume: v.ID, From: v.Primary, To: to}
		h.From.Load += added[h.From.Node]
		h.To.Load += added[h.To.Node]
		if w.worthwhile(h) && (!found || w.compare(h.To, best.To) < 0) {
			best, found = h, true
		}
	}
	return best, found
}

func (w Weight) gain(h Handover) int { return w.cost(h.From) - w.cost(h.To) }

// worthwhile reports whether a handover justifies pausing the clients. The margin that balance alone
// must exceed is the hysteresis: a volume that comes and goes moves no other back and forth.
func (w Weight) worthwhile(h Handover) bool {
	switch {
	case h.To.Fitness != Fit:
		return false
	case h.From.Fitness != Fit:
		return true
	case h.From.Local != h.To.Local:
		return h.To.Local
	case h.To.Overloaded:
		return false
	case h.To.Distance < h.From.Distance:
		return w.gain(h) > 0
	}
	return w.gain(h) > int(w)
}

// Why explains a handover, in words that follow "the node is the primary of the volume, because".
func (h Handover) Why() string {
	switch {
	case h.Waiter != "":
		return fmt.Sprintf("node %q, which has a client, cannot reach node %q", h.Waiter, h.From.Node)
	case h.From.Fitness >= OutOfSync:
		return "the previous primary has no in-sync replica"
	case h.From.Fitness == Unsafe:
		return "the previous primary has it attached as a device and uses buffered I/O"
	case h.From.Fitness == Impaired, h.From.Fitness == Hung:
		return "the previous primary has a problem with its disk, server or network"
	case h.From.Fitness != Fit:
		return "the previous primary is cordoned or being drained"
	case h.To.Distance < h.From.Distance:
		return "it is nearer to the volume's consumer"
	case h.From.Distance == SameNode && !h.From.Local:
		return "the consumer's server is short of CPU or bandwidth"
	}
	return "the previous primary served more than its share of volumes"
}
