// Package primaries decides which node should be the primary of a volume. It is pure. See "Choosing
// the primary" in raft/internal/leader/DESIGN.md.
package primaries

import (
	"cmp"
	"math"
	"slices"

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
