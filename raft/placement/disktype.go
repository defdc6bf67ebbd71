package placement

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maxNamedTypes bounds the list of disk types in a message.
const maxNamedTypes = 16

// withDisksFor returns the cluster with only the disks of the type that a policy asks for.
func (c Cluster) withDisksFor(p *metapb.Policy) Cluster {
	if p.GetDiskType() != "" {
		c.Disks = slices.DeleteFunc(slices.Clone(c.Disks), func(d *metapb.Disk) bool { return !OfType(d, p) })
	}
	return c
}

// ofType returns the provisioned space that must be on the disks that a policy asks for.
func (p Provisioned) ofType(policy *metapb.Policy) Provisioned {
	if policy.GetDiskType() == "" {
		return p
	}
	return p.Types[policy.DiskType]
}

// checkDiskType returns ErrInvalid, listing the known types, if no node has a disk of the type that
// a policy asks for.
func (c Cluster) checkDiskType(p *metapb.Policy) error {
	if p.GetDiskType() == "" {
		return nil
	}
	var known []string
	for _, d := range c.Disks {
		if d.Node != "" && DiskType(d) != "" {
			known = append(known, DiskType(d))
		}
	}
	if slices.Contains(known, p.DiskType) {
		return nil
	}
	if known == nil {
		return fmt.Errorf("%w: unknown disk type %q: no disk has a type yet; assign types with `gabion disk set DISK --type %s`",
			block.ErrInvalid, p.DiskType, text.ShellWord(p.DiskType))
	}
	slices.Sort(known)
	known = text.Abridge(slices.Compact(known), maxNamedTypes, "and others that `gabion disk list` shows")
	return fmt.Errorf("%w: unknown disk type %q: the cluster's types are %s", block.ErrInvalid, p.DiskType, strings.Join(known, ", "))
}

// countingType adds to a refusal, if there is one, that only disks of the policy's type counted.
func countingType(p *metapb.Policy, err error) error {
	if err == nil || p.GetDiskType() == "" {
		return err
	}
	return fmt.Errorf("%w (only disks of type %q count)", err, p.DiskType)
}

// CapacityFor returns the remaining space for volumes with a policy: in a rack or, if rack is
// empty, wherever the policy allows. It is zero for an unknown disk type.
func (c Cluster) CapacityFor(provisioned Provisioned, p *metapb.Policy, rack string) Capacity {
	capacity := func(c Cluster, provisioned Provisioned) Capacity {
		if rack == "" && p.GetAccess() == metapb.Policy_SAME_RACK {
			return c.CapacityOfRacks(provisioned, int(p.GetReplicas()))
		}
		return c.Capacity(provisioned, rack, int(p.GetReplicas()))
	}
	all := capacity(c, provisioned)
	if p.GetDiskType() == "" {
		return all
	}
	typed := capacity(c.withDisksFor(p), provisioned.Types[p.DiskType])
	return Capacity{Available: min(all.Available, typed.Available), MaximumVolumeSize: min(all.MaximumVolumeSize, typed.MaximumVolumeSize)}
}

// The rest of this file has the rules of "One type for each volume" in DESIGN.md.

const unknownSpeed = 1

// Speed ranks a type of disk; higher is faster.
func Speed(diskType string) int {
	switch diskType {
	case "nvme":
		return 3
	case "ssd":
		return 2
	case "hdd":
		return 0
	}
	return unknownSpeed
}

// MayBeSlower reports whether a disk of one type may be slower than one of another. Nothing suggests
// that if either has no type.
func MayBeSlower(diskType, than string) bool {
	return diskType != than && diskType != "" && than != "" &&
		(Speed(diskType) <= Speed(than) || Speed(diskType) == unknownSpeed || Speed(than) == unknownSpeed)
}

// TypeTally counts the replicas of a volume's extent groups by the type of their disks. The volume
// is mixed if it has several entries.
type TypeTally map[string]int

// Add counts some replicas on a disk, unless that has no type.
func (t TypeTally) Add(d *metapb.Disk, replicas int) {
	if diskType := DiskType(d); diskType != "" {
		t[diskType] += replicas
	}
}

// Own returns the type that the volume keeps to: the fastest if all speeds are known, and otherwise
// the one with the most replicas. It is empty if no disk has a type.
func (t TypeTally) Own() string {
	if len(t) == 0 {
		return ""
	}
	types, rank := slices.Sorted(maps.Keys(t)), Speed
	if slices.ContainsFunc(types, func(name string) bool { return Speed(name) == unknownSpeed }) {
		rank = func(name string) int { return t[name] }
	}
	return slices.MaxFunc(types, func(a, b string) int { return cmp.Or(rank(a)-rank(b), Speed(a)-Speed(b)) })
}

// firstType chooses the type of a volume that has no data yet.
func (p *placer) firstType(want int) string {
	byType, racks := map[string][]*candidate{}, map[string]bool{}
	for _, d := range p.disks {
		if !d.aboveHighWater && d.standing <= unreachable {
			byType[d.diskType], racks[d.rack] = append(byType[d.diskType], d), true
		}
	}
	var best string
	var bestScore []float64
	for _, diskType := range slices.Sorted(maps.Keys(byType)) {
		if score := p.score(byType[diskType], want, len(racks)); slices.Compare(score, bestScore) > 0 {
			best, bestScore = diskType, score
		}
	}
	return best
}

// score rates the disks of one type for a new volume, the most important figure first.
func (p *placer) score(disks []*candidate, want, allRacks int) []float64 {
	var free, holdsAll, isNear float64
	nodes, racks := map[string]bool{}, map[string]bool{}
	for _, d := range disks {
		nodes[d.node], racks[d.rack], free = true, true, free+d.available
	}
	if len(nodes) >= want && (p.q.Policy.GetSpread() != metapb.Policy_RACK || len(racks) >= min(want, allRacks)) {
		holdsAll = 1
	}
	if local := p.q.Policy.GetLocality() == metapb.Policy_CONSUMER; local && nodes[p.q.Near] || !local && racks[p.q.Rack] {
		isNear = 1
	}
	return []float64{holdsAll, isNear, float64(Speed(disks[0].diskType)), free}
}
