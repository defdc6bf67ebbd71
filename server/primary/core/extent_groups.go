package core

import (
	"iter"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// groupTable maps each extent group to its replicas. Pages exist only where groups are allocated or
// wanted, so an empty 64 TiB volume costs one slice header.
type groupTable struct {
	shift int // from an offset to its extent group
	pages []*[groupPage]setIndex
	sets  []replicaSet        // sets[i] is setIndex i+firstSet
	known map[string]setIndex // keyed by concatenated disk ids; never iterated
}

const groupPage = 256

// setIndex is an extent group's entry in the table.
type setIndex uint32

const (
	unallocated setIndex = iota // reads as zeros
	wanted                      // unallocated, but allocation was requested
	firstSet                    // this and higher values: allocated on that replica set
)

// replicaSet lists the replicas of some extent groups in order of placement. A guest comes last.
type replicaSet struct {
	replicas []*Replica
	groups   int // number of extent groups with this set
}

// on reports whether one of the replicas is on a disk.
func (s *replicaSet) on(disk block.DiskID) bool {
	return slices.ContainsFunc(s.replicas, func(rep *Replica) bool { return rep.Disk == disk })
}

// sources counts the replicas from which an extent group can be copied.
func (s *replicaSet) sources() int {
	return countFunc(s.replicas, func(rep *Replica) bool { return rep.inSync() && isComplete(rep) })
}

// committed returns an extent group's replicas, or nil if it is unallocated.
func (t *groupTable) committed(r block.GroupIndex) *replicaSet {
	if s := t.at(r); s >= firstSet {
		return t.set(s)
	}
	return nil
}

func (t *groupTable) at(r block.GroupIndex) setIndex {
	if p := int(r / groupPage); p < len(t.pages) && t.pages[p] != nil {
		return t.pages[p][r%groupPage]
	}
	return unallocated
}

func (t *groupTable) put(r block.GroupIndex, s setIndex) {
	p := int(r / groupPage)
	if p >= len(t.pages) {
		t.pages = append(t.pages, make([]*[groupPage]setIndex, p+1-len(t.pages))...)
	}
	if t.pages[p] == nil {
		t.pages[p] = new([groupPage]setIndex)
	}
	t.count(t.pages[p][r%groupPage], -1)
	t.count(s, 1)
	t.pages[p][r%groupPage] = s
}

// count adds n to the number of extent groups of a set, and of each of its replicas.
func (t *groupTable) count(s setIndex, n int) {
	if s < firstSet {
		return
	}
	set := t.set(s)
	set.groups += n
	for _, rep := range set.replicas {
		rep.groups += n
	}
}

// all yields the committed extent groups in order, each with its replica set.
func (t *groupTable) all() iter.Seq2[block.GroupIndex, *replicaSet] {
	return func(yield func(block.GroupIndex, *replicaSet) bool) {
		for p, page := range t.pages {
			if page == nil {
				continue
			}
			for i, s := range page {
				if s >= firstSet && !yield(block.GroupIndex(p*groupPage+i), t.set(s)) {
					return
				}
			}
		}
	}
}

// some reports whether ok is true for the replicas of any extent group.
func (t *groupTable) some(ok func(replicas []*Replica) bool) bool {
	return slices.ContainsFunc(t.sets, func(s replicaSet) bool { return s.groups > 0 && ok(s.replicas) })
}

func (t *groupTable) set(s setIndex) *replicaSet { return &t.sets[s-firstSet] }

// setOf returns the index of a replica set, which it creates if necessary.
func (t *groupTable) setOf(replicas []*Replica) setIndex {
	var key []byte
	for _, rep := range replicas {
		key = append(key, rep.Disk.UUID[:]...)
		if rep.host != nil { // an added replica has the same position as a guest and afterwards
			key = append(key, 0)
		}
	}
	if s, ok := t.known[string(key)]; ok {
		return s
	}
	if t.known == nil {
		t.known = make(map[string]setIndex)
	}
	t.sets = append(t.sets, replicaSet{replicas: slices.Clone(replicas)})
	s := firstSet + setIndex(len(t.sets)-1)
	t.known[string(key)] = s
	return s
}

// allocatedOn lists the committed extent groups that a replica holds, in order.
func (t *groupTable) allocatedOn(rep *Replica) (groups []block.GroupIndex) {
	for r, set := range t.all() {
		if slices.Contains(set.replicas, rep) {
			groups = append(groups, r)
		}
	}
	return groups
}

func (t *groupTable) touches(op *Op, groups []block.GroupIndex) bool {
	first := block.GroupIndex(op.Req.Offset >> t.shift)
	last := block.GroupIndex((op.Req.Offset + op.Req.Length - 1) >> t.shift)
	return slices.ContainsFunc(groups, func(r block.GroupIndex) bool { return first <= r && r <= last })
}

func (t *groupTable) holdsPartOf(rep *Replica, off, end int64) bool {
	for off < end {
		set, stop := t.stretch(off, end)
		if set >= firstSet && slices.Contains(t.set(set).replicas, rep) {
			return true
		}
		off = stop
	}
	return false
}

// keepsTwoWithout reports whether each extent group of a replica has two others that are usable.
func (t *groupTable) keepsTwoWithout(rep *Replica, usable func(*Replica) bool) bool {
	return !t.some(func(replicas []*Replica) bool {
		rest := countFunc(replicas, func(o *Replica) bool { return o != rep && usable(o) })
		return rest < 2 && slices.Contains(replicas, rep)
	})
}

// stretch returns the replica set of the extent group at off, and how far, up to end, the following
// groups have the same set.
func (t *groupTable) stretch(off, end int64) (setIndex, int64) {
	group := block.GroupIndex(off >> t.shift)
	set := t.at(group)
	stop := int64(group+1) << t.shift
	for stop < end && t.at(group+1) == set {
		group++
		stop += 1 << t.shift
	}
	return set, min(stop, end)
}

func (t *groupTable) share(a, b *Replica) bool {
	return t.some(func(replicas []*Replica) bool { return slices.Contains(replicas, a) && slices.Contains(replicas, b) })
}

// partlyUnavailable reports whether some extent group has no reachable in-sync replica.
func (t *groupTable) partlyUnavailable() bool {
	return t.some(func(replicas []*Replica) bool {
		return !slices.ContainsFunc(replicas, func(rep *Replica) bool { return rep.inSync() && rep.problem == "" })
	})
}

// coveredElsewhere reports whether every extent group of rep is also on another in-sync replica that
// satisfies ok. It is true for a replica without groups.
func (t *groupTable) coveredElsewhere(rep *Replica, ok func(*Replica) bool) bool {
	return !t.some(func(replicas []*Replica) bool {
		return slices.Contains(replicas, rep) &&
			!slices.ContainsFunc(replicas, func(o *Replica) bool { return o != rep && o.inSync() && ok(o) })
	})
}
