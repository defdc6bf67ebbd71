package planner

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// goal is what a job does to its replica sets. It determines the eligible racks.
type goal uint8

const (
	dropReplica goal = iota
	addReplica
	replaceDisk // the disk is leaving, or the policy does not allow it
	spreadRacks // the replica shares its rack with another
	reachHome   // no replica is in the volume's rack
	freeSpace   // relief, locality, balance and gathering
)

// need is a reason to change one replica of a replica set.
type need struct {
	reason metapb.Move_Reason
	goal   goal
	from   *disk // nil with addReplica
}

// job is the extent groups of one family that have the same need.
type job struct {
	need
	estimate
	family *family
	parts  []part // those of a volume are adjacent
	reach  reach

	urgent  bool
	writer  *volume  // whose writes wait, if it is of this family
	waiting groupSet // the groups that they wait for
}

func (r *round) newJob(n need, parts []part) *job { return r.withParts(&job{need: n}, parts) }

// withParts returns a job like j for other extent groups.
func (r *round) withParts(j *job, parts []part) *job {
	next := *j
	next.family, next.parts, next.estimate = parts[0].family, parts, r.measure(parts, j.from)
	return &next
}

// claimed reports whether one of the job's volumes already has its move for this round.
func (j *job) claimed() bool {
	return slices.ContainsFunc(j.parts, func(p part) bool { return p.transfer != nil })
}

// redundancy is the number of live replicas of the least redundant group.
func (j *job) redundancy() int {
	least := placement.MaxReplicas
	for _, p := range j.parts {
		least = min(least, p.redundancy())
	}
	return least
}

// yields reports whether primaries put the job behind other rebuilds: it has only snapshots, and
// none is down to the last of three or more replicas.
func (j *job) yields() bool {
	return !slices.ContainsFunc(j.parts, func(p part) bool { return !p.Snapshot || len(p.disks) > 2 && p.redundancy() <= 1 })
}

func (j *job) source() *disk { return j.parts[0].source(j.from) }

// optional reports whether nothing is at risk if the job is left undone.
func (j *job) optional() bool {
	return !j.urgent && (j.reason == metapb.Move_BALANCE || j.reason == metapb.Move_LOCALITY)
}

// limit is the level to which the job may fill a target.
func (j *job) limit() float64 {
	switch {
	case j.rescues():
		return brim - fill.Margin // it yields above the brim, and any other replica above the high-water mark
	case j.family != nil && j.family.retained:
		return ceiling
	case j.reach != ownType && (j.urgent || j.from != nil && placement.Leaves(j.from.Disk)):
		return brim
	case j.goal == freeSpace, j.goal == reachHome:
		return ceiling
	}
	return placement.HighWater
}

// needsOwnRack reports whether the new replica of a part must be in a rack without another.
func (j *job) needsOwnRack(p part) bool {
	switch {
	case !p.spreads():
		return false
	case j.goal == addReplica:
		return len(p.racks) > len(p.disks)
	case j.goal == replaceDisk:
		return len(p.racks) >= len(p.disks) || p.holdsRack(j.from) && len(p.racks) >= p.rackCount()
	}
	return j.goal == spreadRacks || !p.inRack(j.from.rack, j.from)
}

// holdsRack reports whether a part would lose a rack with the replica on a disk.
func (p part) holdsRack(d *disk) bool { return !d.Lost && !p.inRack(d.rack, d) }

// staysInRack reports whether a replica may move only within its rack. Any other rack could be
// that of an orphaned disk, whose location is unknown until it returns.
func (j *job) staysInRack(p part) bool {
	return p.spreads() && j.from != nil && j.from.Node != "" && p.holdsRack(j.from) &&
		p.count(j.from, func(d *disk) bool { return d.Node == "" && !d.Lost }) > 0
}

// admitsClass reports whether a part may move to disks of a class.
func (j *job) admitsClass(p part, c class) bool {
	switch {
	case !p.allows(c), !j.admitsType(p, c.diskType), j.needsOwnRack(p) && p.inRack(c.rack, j.from), j.staysInRack(p) && c.rack != j.from.rack:
		return false
	case j.goal == reachHome:
		return c.rack == p.home
	case j.goal != freeSpace, j.urgent:
		return true
	}
	leavesHome := j.from.rack == p.home && c.rack != p.home && !p.inRack(p.home, j.from)
	unmixes := p.strays(j.from) && c.diskType == p.ownType
	needsReflink := j.from.reflink && (j.optional() && !unmixes || j.family.needsReflink && len(j.family.volumes) > 1)
	return !leavesHome && (c.reflink || !needsReflink)
}

// suits reports whether a disk's location and type suit a part, whatever its present state.
func (j *job) suits(p part, d *disk) bool {
	if j.reason == metapb.Move_BALANCE && !j.urgent && p.local.pins(j.from) && d.Node != j.from.Node {
		return false
	}
	return (j.from == nil || j.from.fileSystem != d.fileSystem) && j.admitsClass(p, d.class) &&
		p.count(j.from, func(o *disk) bool { return o.Node == d.Node }) == 0
}

// accepts reports whether the volume's primary can put more extent groups on a disk.
func (v *volume) accepts(d *disk) bool {
	if m := v.replica(d); m != nil {
		return m.State == metapb.Replica_IN || v.groupsOn(d) == 0
	}
	return len(v.replicas) < query.MaxDisksPerVolume
}

// admits reports whether a part may move to a disk, apart from sizes.
func (j *job) admits(p part, d *disk) bool {
	return d.pool != nil && j.suits(p, d) && p.accepts(d) && !p.displacedFrom(d)
}

// withinFile reports whether a disk can hold an image file that includes an extent group.
func (r *round) withinFile(v *volume, group uint32, d *disk) bool {
	return min((int64(group)+1)*r.groupSize, v.WantedSize) <= placement.MaxFileSize(d.Disk)
}

// admitsAll reports whether a whole job may move to a disk that has the room.
func (r *round) admitsAll(j *job, d *disk) bool {
	return !slices.ContainsFunc(j.parts, func(p part) bool {
		return !j.admits(p, d) || !r.withinFile(p.volume, p.groups[len(p.groups)-1], d)
	})
}

// admitted returns the groups of a job that may move to a disk for all volumes that have them:
// those with waiting writes, then the highest, which a sequential writer has yet to fill.
func (r *round) admitted(j *job, d *disk) []group {
	barred := groupSet{}
	for _, p := range j.parts {
		ok := j.admits(p, d)
		for _, group := range p.groups {
			if !ok || !r.withinFile(p.volume, group, d) {
				barred[group] = true
			}
		}
	}
	groups := slices.DeleteFunc(slices.Clone(j.groups), func(g group) bool { return barred[g.index] })
	slices.SortFunc(groups, func(a, b group) int {
		return cmp.Or(query.TrueFirst(j.waiting[a.index], j.waiting[b.index]), cmp.Compare(b.index, a.index))
	})
	return groups
}
