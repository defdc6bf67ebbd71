package core

import (
	"iter"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// groupTable maps each extent group to its replicas. Pages exist only where groups are allocated or
// wanted, so an empty 64 TiB volume costs one slice header.
type runTable struct {
	shift int // from an offset to its extent group
	pages []*[runPage]setIndex
	sets  []replicaSet        // sets[i] is setIndex i+firstSet
	known map[string]setIndex // keyed by concatenated disk ids; never iterated
}

const runPage = 256

// setIndex is an extent group's entry in the table.
type setIndex uint32

const (
	unallocated setIndex = iota // reads as zeros
	wanted                      // unallocated, but allocation was requested
	firstSet                    // this and higher values: allocated on that replica set
)

// replicaSet lists the replicas of some extent groups in order of placement. A guest comes last.
type replicaSet struct {
	replicas []*Copy
	runs     int // number of extent groups with this set
}

// on reports whether one of the replicas is on a disk.
func (s *replicaSet) on(disk block.DiskID) bool {
	return slices.ContainsFunc(s.replicas, func(cp *Copy) bool { return cp.Disk == disk })
}

// sources counts the replicas from which an extent group can be copied.
func (s *replicaSet) sources() (n int) {
	for _, cp := range s.replicas {
		if cp.inSync() && isComplete(cp) {
			n++
		}
	}
	return n
}

// committed returns an extent group's replicas, or nil if it is unallocated.
func (t *runTable) committed(r block.RunIndex) *replicaSet {
	if s := t.at(r); s >= firstSet {
		return t.set(s)
	}
	return nil
}

func (t *runTable) at(r block.RunIndex) setIndex {
	if p := int(r / runPage); p < len(t.pages) && t.pages[p] != nil {
		return t.pages[p][r%runPage]
	}
	return unallocated
}

func (t *runTable) put(r block.RunIndex, s setIndex) {
	p := int(r / runPage)
	if p >= len(t.pages) {
		t.pages = append(t.pages, make([]*[runPage]setIndex, p+1-len(t.pages))...)
	}
	if t.pages[p] == nil {
		t.pages[p] = new([runPage]setIndex)
	}
	t.count(t.pages[p][r%runPage], -1)
	t.count(s, 1)
	t.pages[p][r%runPage] = s
}

// count adds n to the number of extent groups of a set, and of each of its replicas.
func (t *runTable) count(s setIndex, n int) {
	if s < firstSet {
		return
	}
	set := t.set(s)
	set.runs += n
	for _, cp := range set.replicas {
		cp.runs += n
	}
}

// all yields the committed extent groups in order, each with its replica set.
func (t *runTable) all() iter.Seq2[block.RunIndex, *replicaSet] {
	return func(yield func(block.RunIndex, *replicaSet) bool) {
		for p, page := range t.pages {
			if page == nil {
				continue
			}
			for i, s := range page {
				if s >= firstSet && !yield(block.RunIndex(p*runPage+i), t.set(s)) {
					return
				}
			}
		}
	}
}

// some reports whether ok is true for the replicas of any extent group.
func (t *runTable) some(ok func(replicas []*Copy) bool) bool {
	return slices.ContainsFunc(t.sets, func(s replicaSet) bool { return s.runs > 0 && ok(s.replicas) })
}

func (t *runTable) set(s setIndex) *replicaSet { return &t.sets[s-firstSet] }

// setOf returns the index of a replica set, which it creates if necessary.
func (t *runTable) setOf(replicas []*Copy) setIndex {
	var key []byte
	for _, c := range replicas {
		key = append(key, c.Disk.UUID[:]...)
		if c.host != nil { // an added replica has the same position as a guest and afterwards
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
func (t *runTable) allocatedOn(cp *Copy) (runs []block.RunIndex) {
	for r, set := range t.all() {
		if slices.Contains(set.replicas, cp) {
			runs = append(runs, r)
		}
	}
	return runs
}

func (t *runTable) touches(op *Op, runs []block.RunIndex) bool {
	first := block.RunIndex(op.Req.Offset >> t.shift)
	last := block.RunIndex((op.Req.Offset + op.Req.Length - 1) >> t.shift)
	return slices.ContainsFunc(runs, func(r block.RunIndex) bool { return first <= r && r <= last })
}

func (t *runTable) holdsPartOf(cp *Copy, r *block.Request) bool {
	for off, end := r.Offset, r.Offset+r.Length; off < end; {
		set, stop := t.stretch(off, end)
		if set >= firstSet && slices.Contains(t.set(set).replicas, cp) {
			return true
		}
		off = stop
	}
	return false
}

// keepsTwoWithout reports whether each extent group of a replica has two others that are usable.
func (t *runTable) keepsTwoWithout(cp *Copy, usable func(*Copy) bool) bool {
	return !t.some(func(replicas []*Copy) bool {
		rest := 0
		for _, o := range replicas {
			if o != cp && usable(o) {
				rest++
			}
		}
		return rest < 2 && slices.Contains(replicas, cp)
	})
}

// stretch returns the replica set of the extent group at off, and how far, up to end, the following
// groups have the same set.
func (t *runTable) stretch(off, end int64) (setIndex, int64) {
	run := block.RunIndex(off >> t.shift)
	set := t.at(run)
	stop := int64(run+1) << t.shift
	for stop < end && t.at(run+1) == set {
		run++
		stop += 1 << t.shift
	}
	return set, min(stop, end)
}

func (t *runTable) share(a, b *Copy) bool {
	return t.some(func(replicas []*Copy) bool { return slices.Contains(replicas, a) && slices.Contains(replicas, b) })
}

// partlyUnavailable reports whether some extent group has no reachable in-sync replica.
func (t *runTable) partlyUnavailable() bool {
	return t.some(func(replicas []*Copy) bool {
		return !slices.ContainsFunc(replicas, func(cp *Copy) bool { return cp.inSync() && cp.problem == "" })
	})
}

// coveredElsewhere reports whether every extent group of rep is also on another in-sync replica that
// satisfies ok. It is true for a replica without groups.
func (t *runTable) coveredElsewhere(cp *Copy, ok func(*Copy) bool) bool {
	return !t.some(func(replicas []*Copy) bool {
		return slices.Contains(replicas, cp) &&
			!slices.ContainsFunc(replicas, func(o *Copy) bool { return o != cp && o.inSync() && ok(o) })
	})
}
