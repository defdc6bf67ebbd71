package placement

import (
	"cmp"
	"fmt"
	"math"
	"math/bits"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// MaxReplicas is the largest number of replicas a policy may ask for.
	MaxReplicas = 3
	// defaultOvercommit is the default ratio of provisioned bytes to capacity.
	defaultOvercommit = 10
	// MaxOvercommit bounds the ratio.
	MaxOvercommit = 1000
)

// Demand is sizes by number of replicas: Demand[r] is the sum of the wanted
// sizes, in bytes, of volumes with r replicas.
type Demand [MaxReplicas + 1]int64

// beyond is the part of a demand that no set of k nodes can hold.
func (d Demand) beyond(k int) int64 {
	var sum int64
	for r := k + 1; r <= MaxReplicas; r++ {
		sum = add(sum, mul(d[r], int64(r-k)))
	}
	return sum
}

// Provisioned is the provisioned space of all volumes.
type Provisioned struct {
	Free  Demand                 // of volumes not restricted to a rack
	Racks map[string]Demand      // of volumes restricted to one rack, by rack
	Types map[string]Provisioned // the part of both that is restricted to a disk type, by type
}

// Total is the bytes of all replicas together, as if every volume were full.
func (p Provisioned) Total() int64 {
	sum := p.Free.beyond(0)
	for _, d := range p.Racks {
		sum = add(sum, d.beyond(0))
	}
	return sum
}

// Cluster is placement's view of the cluster: nodes and disks in any order, and the overcommit ratio
// (0 for the default).
type Cluster struct {
	Nodes      []*metapb.Node
	Disks      []*metapb.Disk
	Overcommit uint32
}

// Capacity is the space that can still be provisioned. Both fields are logical volume bytes,
// multiples of block.SizeQuantum, and never negative.
type Capacity struct {
	Available         int64 // in all, over any number of volumes
	MaximumVolumeSize int64 // of the largest volume that is accepted now
}

// Capacity returns the remaining space for volumes with the given replica count: in the cluster or,
// if rack is not empty, for volumes restricted to that rack. See DESIGN.md for the formula.
func (c Cluster) Capacity(provisioned Provisioned, rack string, replicas int) Capacity {
	if replicas < 1 || replicas > MaxReplicas || c.Equipped(rack) < replicas {
		return Capacity{}
	}
	return c.capacity(c.room(provisioned), replicas, rack)
}

// CapacityOfRacks is Capacity for volumes whose rack is still to be chosen.
func (c Cluster) CapacityOfRacks(provisioned Provisioned, replicas int) Capacity {
	if replicas < 1 || replicas > MaxReplicas {
		return Capacity{}
	}
	r, counts := c.room(provisioned), c.counts()
	var all Capacity
	for _, rack := range c.racks() {
		if counts[rack] >= replicas {
			in := c.capacity(r, replicas, rack)
			all.Available = add(all.Available, in.Available)
			all.MaximumVolumeSize = max(all.MaximumVolumeSize, in.MaximumVolumeSize)
		}
	}
	all.Available = min(all.Available, r.left(replicas, ""))
	return all
}

// CheckCreate returns ErrPrecondition or ErrNoSpace unless a new volume of size bytes fits under
// the policy. A non-empty rack restricts the volume to it, and the error is then always ErrNoSpace.
// Node liveness is ignored, so the result depends only on replicated state. An unknown disk type is
// ErrInvalid.
func (c Cluster) CheckCreate(provisioned Provisioned, p *metapb.Policy, rack string, size int64) error {
	if err := c.checkDiskType(p); err != nil {
		return err
	}
	if err := c.withDisksFor(p).feasible(p, rack); err != nil {
		return countingType(p, err)
	}
	return c.CheckGrowth(provisioned, p, rack, size)
}

// CheckGrowth returns ErrNoSpace unless size more bytes can be provisioned under the policy, in a
// rack or, if rack is empty, anywhere.
func (c Cluster) CheckGrowth(provisioned Provisioned, p *metapb.Policy, rack string, size int64) error {
	replicas := int(p.GetReplicas())
	if p.GetDiskType() != "" {
		if err := c.withDisksFor(p).room(provisioned.Types[p.DiskType]).check(replicas, rack, size); err != nil {
			return countingType(p, err)
		}
	}
	return c.room(provisioned).check(replicas, rack, size)
}

func (r room) check(replicas int, rack string, size int64) error {
	if left := r.left(replicas, rack); size > left {
		return fmt.Errorf("%w: %s requested with replicas %d, but at most %s more can be provisioned%s: "+
			"add disks, delete volumes or request a smaller size", block.ErrNoSpace, block.FormatSize(size), replicas, block.FormatSize(left), inRack(rack))
	}
	return nil
}

// room is the remaining capacity of each rack, sorted by name.
type room struct {
	racks []rackRoom
	free  Demand
}

// rackRoom is a rack's part of a room.
type rackRoom struct {
	name string
	// slack[k] is the provisioning limit of all nodes but the k largest, minus the share of this
	// rack's restricted volumes that they must hold. It is never negative, so a rack that lost
	// nodes does not reduce the capacity of others.
	slack [MaxReplicas]int64
}

func (c Cluster) room(provisioned Provisioned) room {
	ratio, floor := int64(c.Overcommit), int64(0)
	if ratio == 0 {
		ratio, floor = defaultOvercommit, block.MaxVolumeSize
	}
	capacity, limits := c.capacityByNode(), map[string][]int64{}
	for _, n := range c.Nodes {
		if bytes := capacity[n.Name]; bytes > 0 {
			limits[n.Rack] = append(limits[n.Rack], max(mul(bytes, ratio), floor))
		}
	}
	r := room{free: provisioned.Free}
	for name, of := range limits {
		slices.SortFunc(of, func(a, b int64) int { return cmp.Compare(b, a) })
		in := rackRoom{name: name}
		for k := range in.slack {
			var limit int64
			for _, l := range of[min(k, len(of)):] {
				limit = add(limit, l)
			}
			in.slack[k] = max(limit-provisioned.Racks[name].beyond(k), 0)
		}
		r.racks = append(r.racks, in)
	}
	slices.SortFunc(r.racks, func(a, b rackRoom) int { return strings.Compare(a.name, b.name) })
	return r
}

// capacityByNode sums the usable disks of each node. Of disks that share a file system, only the
// largest counts.
func (c Cluster) capacityByNode() map[string]int64 {
	type fileSystem struct{ node, id string }
	capacity, counted := map[string]int64{}, map[fileSystem]int64{}
	for _, d := range c.Disks {
		if !usable(d) {
			continue
		}
		more := d.Capacity
		if fs := (fileSystem{d.Node, d.FileSystem}); fs.id != "" {
			more = max(more-counted[fs], 0)
			counted[fs] += more
		}
		capacity[d.Node] = add(capacity[d.Node], more)
	}
	return capacity
}

func (c Cluster) capacity(r room, replicas int, rack string) Capacity {
	left := r.left(replicas, rack)
	return Capacity{Available: left, MaximumVolumeSize: min(left, block.MaxVolumeSize, quantum(c.maxFileSize(replicas, rack, false)))}
}

// left is the number of volume bytes that can still be provisioned with the given replica count,
// anywhere or in a rack.
func (r room) left(replicas int, rack string) int64 {
	if rack != "" {
		return r.leftIn(rack, replicas)
	}
	left := int64(math.MaxInt64)
	for k := range replicas {
		left = min(left, (r.least(k, "")-r.free.beyond(k))/int64(replicas-k))
	}
	return quantum(left)
}

func (r room) leftIn(rack string, replicas int) int64 {
	i, ok := slices.BinarySearchFunc(r.racks, rack, func(in rackRoom, name string) int { return strings.Compare(in.name, name) })
	if !ok {
		return 0
	}
	own, all := r.racks[i], r.least(0, "")
	var part Demand // of the free demand that this rack is expected to carry
	for n := range part {
		part[n] = share(r.free[n], own.slack[0], all)
	}
	left := int64(math.MaxInt64)
	for k := range replicas {
		bytes := own.slack[k] - part.beyond(k)
		for others := range MaxReplicas - k { // cuts through other racks, too
			bytes = min(bytes, add(own.slack[k], r.least(others, rack))-r.free.beyond(k+others))
		}
		left = min(left, bytes/int64(replicas-k))
	}
	return quantum(left)
}

// least is the slack of all racks but one, without those k nodes whose absence costs most.
func (r room) least(k int, except string) int64 {
	lost := func(i, k int) int64 { return r.racks[i].slack[0] - r.racks[i].slack[k] }
	first, second, both := -1, -1, -1 // racks that lose most by one node, second most, and most by two
	for i := range r.racks {
		if r.racks[i].name == except {
			continue
		}
		switch {
		case first < 0 || lost(i, 1) > lost(first, 1):
			first, second = i, first
		case second < 0 || lost(i, 1) > lost(second, 1):
			second = i
		}
		if both < 0 || lost(i, 2) > lost(both, 2) {
			both = i
		}
	}
	without := func(nodes ...int) int64 { // nodes: a rack for each node that is absent
		var sum int64
		for i, in := range r.racks {
			absent := 0
			for _, n := range nodes {
				if n == i {
					absent++
				}
			}
			if in.name != except {
				sum = add(sum, in.slack[absent])
			}
		}
		return sum
	}
	switch k {
	case 0:
		return without()
	case 1:
		return without(first)
	}
	return min(without(first, second), without(both, both))
}

// quantum rounds down to a size that a volume can have, or 0.
func quantum(n int64) int64 { return max(n-n%block.SizeQuantum, 0) }

// share is ceil(n · part / whole), for 0 ≤ part ≤ whole.
func share(n, part, whole int64) int64 {
	if whole <= 0 || n <= 0 {
		return 0
	}
	hi, lo := bits.Mul64(uint64(n), uint64(part))
	q, rem := bits.Div64(hi, lo, uint64(whole))
	if rem > 0 {
		q++
	}
	return int64(q)
}

// add and mul saturate, so that absurd capacities cannot overflow.
func add(a, b int64) int64 {
	if b > math.MaxInt64-a {
		return math.MaxInt64
	}
	return a + b
}

func mul(a, b int64) int64 {
	if hi, lo := bits.Mul64(uint64(a), uint64(b)); hi != 0 || lo > math.MaxInt64 {
		return math.MaxInt64
	}
	return a * b
}

// HighWater is the used fraction of a disk above which the planner moves data off it, and new
// extent groups go to other disks if they can.
const HighWater = fill.HighWater

// AboveHighWater reports whether a disk is filled beyond HighWater.
func AboveHighWater(d *metapb.Disk) bool {
	return d.GetState() == metapb.Disk_FULL || float64(d.GetCapacity()-d.GetAvailable()) > HighWater*float64(d.GetCapacity())
}

// DiskType returns the type that policies select a disk by. It is empty if unknown.
func DiskType(d *metapb.Disk) string { return cmp.Or(d.GetAssignedType(), d.GetReportedType()) }

// OfType reports whether a disk has the type that a policy asks for, if any.
func OfType(d *metapb.Disk, p *metapb.Policy) bool {
	return p.GetDiskType() == "" || p.GetDiskType() == DiskType(d)
}

// WithStandIn adds a copy of the largest node if exactly one node with a usable disk is missing for
// a policy, in a rack unless that is empty. The remaining nodes alone then limit a volume's growth.
// The result is only for capacity checks.
func (c Cluster) WithStandIn(p *metapb.Policy, rack string) Cluster {
	capacity := c.withDisksFor(p).capacityByNode()
	remaining := slices.DeleteFunc(slices.Clone(c.Nodes), func(n *metapb.Node) bool {
		_, hasDisk := capacity[n.Name]
		return !hasDisk || rack != "" && n.Rack != rack
	})
	if len(remaining) == 0 || len(remaining) != int(p.GetReplicas())-1 {
		return c
	}
	largest := slices.MaxFunc(remaining, func(a, b *metapb.Node) int {
		return cmp.Or(cmp.Compare(capacity[a.Name], capacity[b.Name]), cmp.Compare(a.Name, b.Name))
	})
	standIn := proto.CloneOf(largest)
	standIn.Name += " stand-in" // no valid name has a space
	c.Nodes, c.Disks = append(slices.Clip(c.Nodes), standIn), slices.Clip(c.Disks)
	for _, d := range c.Disks {
		if d.Node == largest.Name {
			d = proto.CloneOf(d)
			d.Node = standIn.Name
			c.Disks = append(c.Disks, d)
		}
	}
	return c
}
