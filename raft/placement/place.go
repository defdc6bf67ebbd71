// Package placement chooses the disks of an extent group and computes how much more space can
// be provisioned. It is pure and deterministic: it uses no clock, randomness or I/O. DESIGN.md has
// the rules and formulas.
package placement

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Request is the input of Place and CanReplace.
type Request struct {
	Volume       block.VolumeID // seeds the draw
	Policy       *metapb.Policy // every field filled in
	ExtentGroups []block.GroupIndex
	ExtentSize   int64  // bytes a disk must have room for
	Near         string // node that the first replica should be on, else in its rack; may be empty
	// Rack is the volume's rack. With access SAME_RACK all replicas must be in it, and empty means
	// Near's rack. Otherwise one replica should be in it: the first, if no disk of Near qualifies.
	Rack string
	// Replicas are the volume's replica records. Placement prefers their disks, except those that the
	// current primary has not admitted.
	Replicas   []*metapb.Replica
	Generation uint64 // of the current primary
	FileSize   int64  // bytes that an image file needs to hold the last extent group; 0: any disk will do

	// Sets are the replica sets of the volume's allocated extent groups. Place stays on one while it fits.
	Sets    [][]string
	OwnType string // that of the volume's TypeTally. Place chooses it if there are no Sets
	// Size is the volume's size, and Growth the sum of ExpectedGrowth over the replicas on each
	// disk, by id. Both may be zero.
	Size   int64
	Growth map[string]int64
	// AllowFull permits one of three replicas on a full disk, which the primary then marks out.
	AllowFull bool
}

// MinReplicas is the number of replicas that must be available to allocate an extent group, or to
// mark out a replica that may be healthy: two of three, otherwise one.
func MinReplicas(replicas int) int { return max(replicas-1, 1) }

// Place chooses one replica set for all extent groups of the request. It keeps as much of one of q.Sets
// as it can; a volume's first set starts near q.Near. At least MinReplicas are on nodes that are up.
//
// It returns ErrPrecondition if the cluster has too few nodes for the policy, ErrUnavailable if too
// few are up, and ErrNoSpace if disks are full. ErrTooLarge means that too few disks can hold a
// file of q.FileSize; the lower extent groups of a batch may still fit.
func (c Cluster) Place(q Request) ([]*metapb.ExtentGroup, error) {
	want := q.Policy.GetReplicas()
	if want < 1 || want > MaxReplicas {
		return nil, fmt.Errorf("%w: replicas must be 1 to %d, not %d", block.ErrInvalid, MaxReplicas, want)
	}
	p := c.placer(q)
	var set []*candidate
	if err := p.shortage(c.withDisksFor(q.Policy)); err == nil {
		set = p.chooseSet(int(want))
	} else if set = p.setWithFullDisk(); set == nil {
		return nil, countingType(q.Policy, p.refusal(c, err))
	}
	groups := make([]*metapb.ExtentGroup, 0, len(q.ExtentGroups))
	for _, index := range q.ExtentGroups {
		group := &metapb.ExtentGroup{Index: uint32(index)}
		for _, d := range set {
			group.Disks = append(group.Disks, d.id)
		}
		groups = append(groups, group)
	}
	return groups, nil
}

// chooseSet picks disks with room on want distinct nodes; there are enough. It starts from the
// volume's set that needs the fewest replacements, and among those from the emptiest.
func (p *placer) chooseSet(want int) []*candidate {
	if len(p.q.Sets) == 0 {
		p.q.OwnType = p.firstType(want)
	}
	var set []*candidate
	needed := p.neededDisks()
	for _, ids := range p.q.Sets {
		kept := p.keep(ids, want, needed)
		if len(kept) > len(set) || len(kept) == len(set) && freeShares(kept) > freeShares(set) {
			set = kept
		}
	}
	for len(set) < want {
		set = append(set, p.next(p.disks, set, want))
	}
	return set
}

// keep returns up to want disks of a replica set that can take another extent group. A replica that
// is down or out stays, and gets the group when it resyncs, if the primary can allocate without it.
func (p *placer) keep(ids []string, want int, needed map[string]bool) (kept []*candidate) {
	mayMiss := want - p.minLive()
	for _, id := range ids {
		d := p.byID[id]
		if d == nil || !d.room || d.aboveHighWater || d.standing > unreachable || len(kept) == want || onNode(kept, d.node) {
			continue
		}
		if d.standing != ready {
			if mayMiss == 0 || needed[id] && !d.out {
				continue
			}
			mayMiss--
		}
		kept = append(kept, d)
	}
	return kept
}

// neededDisks returns the disks of the sets that have too few serving replicas for the primary to
// mark another one out.
func (p *placer) neededDisks() map[string]bool {
	needed := map[string]bool{}
	for _, ids := range p.q.Sets {
		serving := 0
		for _, id := range ids {
			if d := p.byID[id]; d != nil && d.serving {
				serving++
			}
		}
		for _, id := range ids {
			needed[id] = needed[id] || serving < MinReplicas(len(ids))
		}
	}
	return needed
}

// setWithFullDisk returns two disks with room and a full one, if the full one is already marked
// out or may be. Otherwise it returns nil.
func (p *placer) setWithFullDisk() []*candidate {
	if !p.q.AllowFull || p.q.Policy.GetReplicas() != MaxReplicas || withRoom(p.up) < MaxReplicas-1 {
		return nil
	}
	set := p.chooseSet(MaxReplicas - 1)
	mayMarkOut := !slices.ContainsFunc(set, func(d *candidate) bool { return d.aboveHighWater || !d.serving })
	full := filter(p.full, func(d *candidate) bool { return !onNode(set, d.node) && (mayMarkOut || d.out) })
	if len(full) == 0 {
		return nil
	}
	return append(set, p.next(prefer(full, holdsGroups), set, MaxReplicas))
}

// next chooses the disk for one more replica of a set that is to have want.
func (p *placer) next(from, chosen []*candidate, want int) *candidate {
	from = filter(from, func(d *candidate) bool { return !onNode(chosen, d.node) })
	live := len(filter(chosen, isUp))
	if want-len(chosen) <= p.minLive()-live {
		from = prefer(from, isUp)
	}
	from = p.candidates(from, chosen)
	least := slices.MinFunc(from, func(a, b *candidate) int { return cmp.Compare(a.load, b.load) }).load
	lightest := filter(from, func(d *candidate) bool { return d.load <= least+loadTolerance })
	var group block.GroupIndex
	if len(p.q.ExtentGroups) > 0 {
		group = p.q.ExtentGroups[0]
	}
	return gather(from, p.draw(lightest, group, len(chosen)))
}

func (p *placer) minLive() int { return MinReplicas(int(p.q.Policy.GetReplicas())) }

// candidates narrows disks to the best nonempty choice for the next replica. There must be at least
// one, and none on the node of a chosen disk.
func (p *placer) candidates(from, chosen []*candidate) []*candidate {
	soonest := slices.MinFunc(from, func(a, b *candidate) int { return cmp.Compare(a.standing, b.standing) }).standing
	from = filter(from, func(d *candidate) bool { return d.standing == soonest })
	unused := func(rack string) bool {
		return !slices.ContainsFunc(chosen, func(o *candidate) bool { return o.rack == rack })
	}
	if p.q.Policy.GetSpread() == metapb.Policy_RACK {
		from = prefer(from, func(d *candidate) bool { return unused(d.rack) })
	}
	from = prefer(from, func(d *candidate) bool { return !d.aboveHighWater })
	from = prefer(from, func(d *candidate) bool { return d.diskType == p.q.OwnType })
	from = prefer(from, holdsGroups)
	fastest := Speed(slices.MaxFunc(from, func(a, b *candidate) int { return Speed(a.diskType) - Speed(b.diskType) }).diskType)
	from = filter(from, func(d *candidate) bool { return Speed(d.diskType) == fastest })
	first := len(chosen) == 0
	from = prefer(from, func(d *candidate) bool { return first && d.node == p.q.Near })
	from = prefer(from, func(d *candidate) bool { return d.rack == p.q.Rack && unused(d.rack) })
	from = prefer(from, func(d *candidate) bool { return first && d.rack == p.near })
	return prefer(from, func(d *candidate) bool {
		return !slices.ContainsFunc(chosen, func(o *candidate) bool { return o.fileSystem == d.fileSystem })
	})
}

// loadTolerance is the fraction of their capacity by which disks may differ and count as equally
// loaded. Without it, all small volumes would go to the one emptiest disk.
const loadTolerance = 0.01

// draw takes the less loaded of two disks drawn with weights.
func (p *placer) draw(from []*candidate, group block.GroupIndex, replica int) *candidate {
	seed := mix(binary.BigEndian.Uint64(p.q.Volume.UUID[:8]) ^
		mix(binary.BigEndian.Uint64(p.q.Volume.UUID[8:])^mix(uint64(group)<<8|uint64(replica))))
	var first, second *candidate
	best, next := math.Inf(-1), math.Inf(-1)
	for _, d := range from {
		// With u uniform in (0, 1), the largest ln(u)/weight is d's with a probability in proportion to its weight.
		u := (float64(mix(seed^d.hash)>>11) + 0.5) / (1 << 53)
		switch score := math.Log(u) / d.available; {
		case score > best:
			first, second, best, next = d, first, score, best
		case score > next:
			second, next = d, score
		}
	}
	if second != nil && second.load < first.load {
		return second
	}
	return first
}

// gather replaces a drawn disk that is new to the volume with one of the volume's disks on the same
// node, if that is about as empty. Each extra disk costs the volume a connection, and a command
// whenever it fails or returns. The balance between nodes is unaffected.
func gather(from []*candidate, drawn *candidate) *candidate {
	best := drawn
	for _, d := range from {
		if d.node == drawn.node && d.hasRecord && !drawn.hasRecord && d.share() >= drawn.share()-loadTolerance &&
			(best == drawn || d.share() > best.share()) {
			best = d
		}
	}
	return best
}

// mix is the finalizer of SplitMix64: every bit of x moves every bit of the result.
func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

func mixString(s string) uint64 {
	h := uint64(len(s))
	for i := range len(s) {
		h = mix(h ^ uint64(s[i]))
	}
	return h
}

// Leaves reports whether a disk's data must move to other disks, because an operator is draining it
// or the leader marked it lost.
func Leaves(d *metapb.Disk) bool { return d.GetDrained() || d.GetLost() }

// spared is the fraction of a disk that moves leave free: a missing replica is better than blocking
// allocation for all volumes.
const spared = 1 - HighWater

// CanReplace reports whether a disk is available now to replace one draining or lost disk of an
// extent group, or the group has none. It ignores q.ExtentGroups.
//
// An out-of-sync or unreachable replica is replaced first. With spread RACK the target must be in a
// rack without another replica, unless the cluster has fewer racks than replicas, so a rack failure
// never puts two replicas in one rack.
func (c Cluster) CanReplace(q Request, group *metapb.ExtentGroup) bool {
	p := c.placer(q)
	var replicas []*candidate // of the extent group, in its order
	for _, id := range group.Disks {
		node := p.nodes[c.disk(id).GetNode()]
		replicas = append(replicas, &candidate{id: id, node: node.GetName(), rack: node.GetRack()})
	}
	place := c.firstToReplace(p, replicas)
	if place < 0 {
		return true
	}
	others := slices.Delete(replicas, place, place+1)
	apart := q.Policy.GetSpread() == metapb.Policy_RACK && p.rack == "" && c.lastingRacks(p) >= len(group.Disks)
	return slices.ContainsFunc(p.disks, func(d *candidate) bool {
		conflicts := func(o *candidate) bool { return o.node == d.node || apart && o.rack == d.rack }
		return d.standing < unreachable && !slices.ContainsFunc(others, conflicts) &&
			d.available-float64(q.ExtentSize) >= d.capacity*spared
	})
}

// firstToReplace returns the position of the replica to replace first, or -1 if no disk is leaving.
func (c Cluster) firstToReplace(p *placer, replicas []*candidate) int {
	place := -1
	for i, copied := range replicas {
		d := c.disk(copied.id)
		if !Leaves(d) {
			continue
		}
		counts := slices.ContainsFunc(p.q.Replicas, func(m *metapb.Replica) bool { return m.DiskId == d.Id && m.State == metapb.Replica_IN })
		if !counts || d.State == metapb.Disk_FAILED || !p.nodes[d.Node].GetUp() {
			return i
		}
		if place < 0 {
			place = i
		}
	}
	return place
}

func (c Cluster) disk(id string) *metapb.Disk {
	if i := slices.IndexFunc(c.Disks, func(d *metapb.Disk) bool { return d.Id == id }); i >= 0 {
		return c.Disks[i]
	}
	return nil
}

// lastingRacks counts the racks that have an undrained disk, whether its node is up or down.
func (c Cluster) lastingRacks(p *placer) int {
	racks := map[string]bool{}
	for _, d := range c.Disks {
		if n := p.nodes[d.Node]; n != nil && !d.Drained {
			racks[n.Rack] = true
		}
	}
	return len(racks)
}
