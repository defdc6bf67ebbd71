package metadata

import (
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/benbjohnson/immutable"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// extentGroups are the allocated extent groups of a volume. Set and Delete return a changed copy.
type extentGroups struct {
	*immutable.SortedMap[block.GroupIndex, replicas]
	// perDisk counts the extent groups on each disk that has any. Work on a family asks for the
	// replicas of every snapshot, so the answer must not depend on the volume's size.
	perDisk map[diskNumber]int
}

func newExtentGroups() *extentGroups {
	return extentGroupsOf(immutable.NewSortedMap[block.GroupIndex, replicas](byExtentGroup{}))
}

func extentGroupsOf(m *immutable.SortedMap[block.GroupIndex, replicas]) *extentGroups {
	s := &extentGroups{m, map[diskNumber]int{}}
	for r := range values(m) {
		s.count(r, 1)
	}
	return s
}

func (s *extentGroups) Set(index block.GroupIndex, r replicas) *extentGroups {
	next := s.changed(index, s.SortedMap.Set(index, r))
	next.count(r, 1)
	return next
}

func (s *extentGroups) Delete(index block.GroupIndex) *extentGroups {
	return s.changed(index, s.SortedMap.Delete(index))
}

// changed returns the extent groups of m, with counts that leave out the one in which m differs.
func (s *extentGroups) changed(index block.GroupIndex, m *immutable.SortedMap[block.GroupIndex, replicas]) *extentGroups {
	next := &extentGroups{m, maps.Clone(s.perDisk)}
	was, _ := s.Get(index)
	next.count(was, -1)
	return next
}

func (s *extentGroups) count(r replicas, change int) {
	for _, on := range r[:r.count()] {
		if s.perDisk[on] += change; s.perDisk[on] == 0 {
			delete(s.perDisk, on)
		}
	}
}

// commitExtentGroups records extent groups as allocated. Each is already durable on its in-sync disks, of
// which it needs at least one; the other disks receive it when they resync.
func (d *draft) commitExtentGroups(v *volume, c *metapb.CommitExtentGroups) error {
	if len(c.ExtentGroups) > maxExtentGroups {
		return fmt.Errorf("%w: %d extent groups of volume %q in one command; at most %d are allowed", block.ErrTooLarge, len(c.ExtentGroups), v.Name, maxExtentGroups)
	}
	named := make(map[string]*metapb.Replica, len(c.Replicas))
	for _, m := range c.Replicas {
		if !isOut(m) {
			if !admittedNow(v, m) {
				return fmt.Errorf("%w: new replica %s of volume %q is not admitted in generation %d",
					block.ErrInvalid, m.DiskId, v.Name, v.grant.Generation)
			}
			if err := checkAdmission(v, m); err != nil {
				return err
			}
		}
		named[m.DiskId] = m
	}
	last := block.GroupIndex(d.Geometry().ExtentGroups(v.WantedSize) - 1)
	for _, group := range c.ExtentGroups {
		if block.GroupIndex(group.Index) > last {
			return fmt.Errorf("%w: volume %q has no extent group %d, the last is %d", block.ErrInvalid, v.Name, group.Index, last)
		}
		if err := d.commitExtentGroup(v, group, named); err != nil {
			return err
		}
	}
	return nil
}

func (d *draft) commitExtentGroup(v *volume, group *metapb.ExtentGroup, named map[string]*metapb.Replica) error {
	index := block.GroupIndex(group.Index)
	r, err := d.replicas(v, group)
	if err != nil {
		return err
	}
	if allocated, ok := v.extentGroups.Get(index); ok {
		if allocated == r {
			return nil
		}
		return fmt.Errorf("%w: extent group %d of volume %q is already allocated on %v, not on %v",
			block.ErrStale, index, v.Name, d.extentGroup(index, allocated).Disks, group.Disks)
	}
	taken := false
	for i, id := range group.Disks {
		m := d.replicaForExtentGroup(v, id, r[i], named[id])
		now := admittedNow(v, m)
		if !now && (!isOut(m) || !d.rules.marksReplicasOut()) { // an in-sync replica must have all its groups
			return fmt.Errorf("%w: disk %s of volume %q is not admitted in generation %d: place the extent group on another disk",
				block.ErrPrecondition, id, v.Name, v.grant.Generation)
		}
		taken = taken || now
	}
	if !taken {
		return fmt.Errorf("%w: all disks of extent group %d are marked out of volume %q: place it on other disks", block.ErrPrecondition, index, v.Name)
	}
	if v.extentGroups.Len() == 0 || r.count() < int(v.Policy.Replicas) {
		v.setEffective(r.count(), v.Policy.Durability)
	}
	v.extentGroups = v.extentGroups.Set(index, r)
	return nil
}

// checkWidth checks the number of an extent group's disks. It need not match the policy, which may have
// changed since the group was placed.
func (d *draft) checkWidth(v *volume, group *metapb.ExtentGroup) error {
	n := len(group.GetDisks())
	if n < 1 || n > placement.MaxReplicas || !d.rules.plansMoves() && n != int(v.Policy.Replicas) {
		return fmt.Errorf("%w: extent group %d of volume %q is on %d disks, but its policy requires %d",
			block.ErrInvalid, group.GetIndex(), v.Name, n, v.Wanted().Replicas)
	}
	return nil
}

// replicas translates the disks of an extent group and checks that they are on distinct nodes.
// Racks are the leader's choice: which of them have a node that is up is not part of the state.
func (d *draft) replicas(v *volume, group *metapb.ExtentGroup) (replicas, error) {
	var r replicas
	if err := d.checkWidth(v, group); err != nil {
		return r, err
	}
	nodes := make([]string, 0, len(r))
	for i, text := range group.Disks {
		id, err := parseDisk(text)
		if err != nil {
			return r, err
		}
		disk, ok := d.disks.Get(id)
		if !ok || disk.Node == "" {
			return r, fmt.Errorf("%w: extent group %d of volume %q is on disk %s, which belongs to no node", block.ErrPrecondition, group.Index, v.Name, id)
		}
		if slices.Contains(nodes, disk.Node) {
			return r, fmt.Errorf("%w: extent group %d of volume %q has two replicas on node %q", block.ErrInvalid, group.Index, v.Name, disk.Node)
		}
		nodes = append(nodes, disk.Node)
		r[i] = disk.number
	}
	return r, nil
}

// admittedNow reports whether a replica is in sync and admitted in the current generation.
func admittedNow(v *volume, m *metapb.Replica) bool {
	return m.State == metapb.Replica_IN && m.AdmittedGeneration == v.grant.Generation
}

// replicaForExtentGroup returns the replica record for a disk of a new extent group, creating it if
// necessary: out if the primary never reached the disk, otherwise in, with the sealed incarnation.
// If the command omits the disk, its registered incarnation is safe to use, because no write is
// acknowledged on a disk before its first group is committed.
func (d *draft) replicaForExtentGroup(v *volume, id string, number diskNumber, named *metapb.Replica) *metapb.Replica {
	m := v.record(id)
	if m != nil {
		return m
	}
	switch {
	case named == nil:
		m = &metapb.Replica{DiskId: id, State: metapb.Replica_IN, AdmittedGeneration: v.grant.Generation,
			Incarnation: proto.CloneOf(d.Disk(d.numbered[number-1]).Incarnation)}
	case isOut(named):
		m = &metapb.Replica{DiskId: id, State: metapb.Replica_OUT}
	default:
		m = record(named, 0)
	}
	v.setReplica(m)
	return m
}

// ReplicaSets returns placement.Request.Sets: the distinct disk lists of a volume's extent groups,
// as they will be after its move unless that is paused.
func (v *View) ReplicaSets(id block.VolumeID) (sets [][]string) {
	vol := v.lookup(id)
	moving := map[uint32]bool{}
	for _, index := range v.activeMove(vol).GetExtentGroups() {
		moving[index] = true
	}
	seen := map[replicas]bool{}
	for index, r := range entries(vol.extentGroups) {
		if moving[uint32(index)] {
			r, _ = v.afterMove(vol, vol.move, uint32(index)) // a stored move applies to all its extent groups
		}
		if !seen[r] {
			seen[r], sets = true, append(sets, v.extentGroup(index, r).Disks)
		}
	}
	return sets
}

// DiskTypes counts the replicas of a volume's extent groups by the type of their disks.
func (v *View) DiskTypes(id block.VolumeID) placement.TypeTally {
	tally := placement.TypeTally{}
	for n, replicas := range v.lookup(id).extentGroups.perDisk {
		tally.Add(v.Disk(v.numbered[n-1]), replicas)
	}
	return tally
}

// Preallocated yields the preallocated volumes that are not deleted, in id order. Its cost does not
// depend on the number of snapshots and thin volumes.
func (v *View) Preallocated() iter.Seq[*metapb.Volume] { return values(v.preallocated) }

// lacksExtentGroups reports whether a preallocated volume was written, and has extent groups to allocate.
func (v *View) lacksExtentGroups(vol *volume) bool {
	n := int64(vol.extentGroups.Len())
	return vol.Preallocated() && !vol.deleted() && n > 0 && n < v.Geometry().ExtentGroups(vol.Size)
}
