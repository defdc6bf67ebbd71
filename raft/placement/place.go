package placement

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Request is the input of Place and ReplaceDisk.
type Request struct {
	Volume     block.VolumeID // seeds the draw
	Policy     *metapb.Policy // every field filled in
	Runs       []block.RunIndex
	ExtentSize int64  // bytes a disk must have room for
	Near       string // node that the first replica should be on, else in its rack; may be empty
	// Rack is the volume's rack. With access SAME_RACK all replicas must be in it, and empty means
	// Near's rack. Otherwise one replica should be in it: the first, if no disk of Near qualifies.
	Rack string
	// Members are the volume's members. Placement prefers their disks, except those that the
	// current primary has not admitted.
	Members    []*metapb.Member
	Generation uint64 // of the current primary
	Salt       uint64 // varies the draw, so that a retry can avoid an unreachable disk
	FileSize   int64  // bytes that an image file needs to hold the last of the runs; 0: any disk will do
}

// MinReplicas is the number of replicas that must be available to allocate a run, or to mark out a
// replica that may be healthy: two of three, otherwise one.
func MinReplicas(replicas int) int { return max(replicas-1, 1) }

// Place chooses disks for every run of the request, the first near q.Near. It uses nodes that are
// down only as a last resort, and only if MinReplicas are on nodes that are up.
//
// It returns ErrPrecondition if the cluster has too few nodes for the policy, ErrUnavailable if too
// few are up, and ErrNoSpace if disks are full. ErrTooLarge means that too few disks can hold a
// file of q.FileSize; the lower runs of a batch may still fit.
func (c Cell) Place(q Request) ([]*metapb.Run, error) {
	want := q.Policy.GetReplicas()
	if want < 1 || want > MaxReplicas {
		return nil, fmt.Errorf("%w: replicas must be 1 to %d, not %d", block.ErrInvalid, MaxReplicas, want)
	}
	p := c.placer(q)
	if err := p.shortage(c); err != nil {
		return nil, p.refusal(c, err)
	}
	runs := make([]*metapb.Run, 0, len(q.Runs))
	for _, index := range q.Runs {
		run := &metapb.Run{Index: uint32(index)}
		for _, d := range p.choose(index, int(want)) {
			run.Disks = append(run.Disks, d.id)
		}
		runs = append(runs, run)
	}
	return runs, nil
}

// candidate is an eligible disk while a request is answered.
type candidate struct {
	id, node, rack string
	hash           uint64 // of its id
	capacity       float64
	available      float64 // minus the runs placed by this request
	member         bool    // of the volume, or chosen by this request
	standing       standing
}

// standing ranks how soon a disk could take a replica; lower is better.
type standing int

const (
	ready   standing = iota
	behind           // its node is up, but it is marked out or not admitted
	away             // its node is down
	leaving          // draining or lost; still better than blocking writes
	missed           // leaving, and its node is down
)

func (d *candidate) share() float64 { return d.available / d.capacity }

type placer struct {
	q     Request
	rack  string // the only rack allowed, if not empty
	near  string // rack of q.Near
	nodes map[string]*metapb.Node
	up    map[string]bool // nodes that are up, with a disk that is not failed; true: one has room
	down  map[string]bool // the other nodes, likewise
	disks []*candidate    // eligible, by id

	limited bool // a disk cannot hold a file of q.FileSize
}

func (c Cell) placer(q Request) *placer {
	p := &placer{q: q, nodes: map[string]*metapb.Node{}, up: map[string]bool{}, down: map[string]bool{}}
	for _, n := range c.Nodes {
		p.nodes[n.Name] = n
	}
	p.near = p.nodes[q.Near].GetRack()
	if q.Policy.GetAccess() == metapb.Policy_SAME_RACK {
		if p.rack = q.Rack; p.rack == "" {
			p.rack = p.near
		}
	}
	for _, d := range c.Disks {
		n := p.nodes[d.Node]
		if n == nil || d.State == metapb.Disk_FAILED || p.rack != "" && n.Rack != p.rack {
			continue
		}
		room := d.State == metapb.Disk_ONLINE && d.Capacity > 0 && d.Available >= max(q.ExtentSize, 1)
		if q.FileSize > MaxFileSize(d) {
			room, p.limited = false, true
		}
		if n.Up {
			p.up[n.Name] = p.up[n.Name] || room
		} else {
			p.down[n.Name] = p.down[n.Name] || room
		}
		if room {
			p.disks = append(p.disks, p.candidate(n, d))
		}
	}
	slices.SortFunc(p.disks, func(a, b *candidate) int { return strings.Compare(a.id, b.id) })
	return p
}

func (p *placer) candidate(n *metapb.Node, d *metapb.Disk) *candidate {
	c := &candidate{id: d.Id, node: n.Name, rack: n.Rack, hash: mixString(d.Id), capacity: float64(d.Capacity), available: float64(d.Available)}
	if i := slices.IndexFunc(p.q.Members, func(m *metapb.Member) bool { return m.DiskId == d.Id }); i >= 0 {
		c.member = true
		if m := p.q.Members[i]; m.State != metapb.Member_IN || m.AdmittedGeneration != p.q.Generation {
			c.standing = behind
		}
	}
	switch leaves := Leaves(d); {
	case leaves && !n.Up:
		c.standing = missed
	case leaves:
		c.standing = leaving
	case !n.Up:
		c.standing = away
	}
	return c
}

// choose picks disks on want distinct nodes; there are enough.
func (p *placer) choose(run block.RunIndex, want int) []*candidate {
	chosen := make([]*candidate, 0, want)
	for len(chosen) < want {
		from := p.candidates(chosen)
		d := gather(from, p.draw(from, run, len(chosen)))
		d.available = max(d.available-float64(p.q.ExtentSize), 1)
		d.member = true
		chosen = append(chosen, d)
	}
	return chosen
}

// candidates narrows the disks to the best nonempty choice for the next replica.
func (p *placer) candidates(chosen []*candidate) []*candidate {
	all := filter(p.disks, func(d *candidate) bool {
		return !slices.ContainsFunc(chosen, func(o *candidate) bool { return o.node == d.node })
	})
	soonest := slices.MinFunc(all, func(a, b *candidate) int { return cmp.Compare(a.standing, b.standing) }).standing
	all = filter(all, func(d *candidate) bool { return d.standing == soonest })
	in := func(rack string) []*candidate {
		return filter(all, func(d *candidate) bool { return rack != "" && d.rack == rack })
	}
	if len(chosen) == 0 {
		if on := filter(all, func(d *candidate) bool { return d.node == p.q.Near }); len(on) > 0 {
			return on
		}
	}
	if !slices.ContainsFunc(chosen, func(o *candidate) bool { return o.rack == p.q.Rack }) {
		if wished := in(p.q.Rack); len(wished) > 0 {
			return wished
		}
	}
	if len(chosen) == 0 {
		if near := in(p.near); len(near) > 0 {
			return near
		}
	}
	if p.q.Policy.GetSpread() == metapb.Policy_RACK {
		fresh := filter(all, func(d *candidate) bool {
			return !slices.ContainsFunc(chosen, func(o *candidate) bool { return o.rack == d.rack })
		})
		if len(fresh) > 0 {
			return fresh
		}
	}
	return all
}

// draw takes the emptier of two disks drawn with weights.
func (p *placer) draw(from []*candidate, run block.RunIndex, replica int) *candidate {
	seed := mix(binary.BigEndian.Uint64(p.q.Volume.UUID[:8])^
		mix(binary.BigEndian.Uint64(p.q.Volume.UUID[8:])^mix(uint64(run)<<8|uint64(replica)))) ^ p.q.Salt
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
	if second != nil && second.share() > first.share() {
		return second
	}
	return first
}

// gatherWithin is how much fuller, as a fraction of capacity, a disk that the volume already uses
// may be and still be preferred to another disk of its node.
const gatherWithin = 0.01

// gather replaces a drawn disk that is new to the volume with a member disk of the same node, if
// that is about as empty. Each extra disk costs the volume a connection, and a command whenever it
// fails or returns. The balance between nodes is unaffected.
func gather(from []*candidate, drawn *candidate) *candidate {
	best := drawn
	for _, d := range from {
		if d.node == drawn.node && d.member && !drawn.member && d.share() >= drawn.share()-gatherWithin &&
			(best == drawn || d.share() > best.share()) {
			best = d
		}
	}
	return best
}

func filter(disks []*candidate, keep func(*candidate) bool) []*candidate {
	var kept []*candidate
	for _, d := range disks {
		if keep(d) {
			kept = append(kept, d)
		}
	}
	return kept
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
