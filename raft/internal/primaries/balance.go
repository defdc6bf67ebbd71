package primaries

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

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
