package planner

import (
	"iter"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// volume is a volume with allocated extent groups, during a round.
type volume struct {
	*metapb.Volume
	id       block.VolumeID
	family   *family
	replicas []*metapb.Replica // by disk id
	layout   []part            // one for each replica set
	home     string            // the rack that should hold a replica, or all with access SAME_RACK
	racks    map[string]bool   // that have undrained disks of its type
	ownType  string            // that of its policy, or else of its layout
	move     *metapb.Move      // stored
	local    locality
	stalls   []*disk
	overdue  []*disk // its replicas there have not caught up in time
	arrived  []*disk // whose reports may lack groups that have just moved there

	transfer *transfer // active in this round
	queued   bool      // it has queued work, which work of lower priority must not overtake
}

// part is some extent groups of a volume that have the same replica set.
type part struct {
	*volume
	disks  []*disk
	groups []uint32 // ascending, not empty
}

// family is the volumes that may share blocks.
type family struct {
	id           block.VolumeID
	volumes      []*volume
	disks        []*disk
	targets      []*disk // of its stored moves
	active       []*transfer
	needsReflink bool     // it has clones, or snapshots are not logged
	retained     bool     // it has only deleted volumes and their snapshots, apart from live relatives
	yielded      []string // the ids of the disks that it has left since it was deleted
	needsReplica bool     // it needs a replica added or replaced
	mixed        bool     // a volume of any type has a disk that is not of its own type
	cloning      bool     // it has a pending clone
	loading      bool     // a restore or an import will add data that no report shows yet
	consumers    []string // the nodes that its volumes follow
	recentDisks  []*disk  // it has just moved from or to these, so its figures there are unreliable
}

func (r *round) loadVolumes() {
	type key struct {
		id       block.VolumeID
		retained bool
	}
	families := make(map[key]*family, r.view.VolumeCount())
	for l := range r.view.Layouts() {
		k := key{l.Family, r.Retained != nil && r.Retained(l.ID)}
		f := families[k]
		if f == nil {
			f = &family{id: k.id, retained: k.retained}
			r.families, families[k] = append(r.families, f), f
		}
		v := &volume{Volume: l.Volume, id: l.ID, family: f, replicas: l.Replicas, move: l.Move, home: l.Volume.Rack}
		v.racks = r.racks[v.Wanted().DiskType]
		for _, set := range l.Sets {
			p := part{v, make([]*disk, len(set.Disks)), set.ExtentGroups}
			for i, id := range set.Disks {
				p.disks[i] = r.disk(id)
			}
			v.layout = append(v.layout, p)
			f.occupy(p.disks)
		}
		if v.restricted() && v.home == "" {
			v.home = r.view.RackOf(v.id)
		}
		r.loadLocality(v)
		f.needsReflink = f.needsReflink || v.id != f.id && !v.Snapshot
		f.loading = f.loading || v.Filling() || v.Loading() && v.Standby().GetApplied() == nil
		f.cloning = f.cloning || len(v.PendingClones) > 0
		f.volumes, r.volumeByID[v.id] = append(f.volumes, v), v
	}
	for _, f := range r.families {
		r.loadTypes(f)
	}
	for m := range r.Overdue {
		if v, d := r.volumeByID[m.Volume], r.diskByID[m.Disk]; v != nil && d != nil && v.replica(d).GetState() == metapb.Replica_OUT {
			v.overdue = append(v.overdue, d)
		}
	}
	for _, s := range r.Stalled {
		if v, d := r.volumeByID[s.Volume], r.diskByID[s.Disk]; v != nil && d != nil {
			v.stalls = append(v.stalls, d)
		}
	}
}

func (f *family) occupy(disks []*disk) {
	f.disks = slices.Grow(f.disks, len(disks))
	for _, d := range disks {
		if !slices.Contains(f.disks, d) {
			f.disks, d.families = append(f.disks, d), append(d.families, f)
		}
	}
}

// share returns the family's extent groups on a disk.
func (f *family) share(d *disk) (parts []part) {
	for _, v := range f.volumes {
		for _, p := range v.layout {
			if p.on(d) {
				parts = append(parts, p)
			}
		}
	}
	return parts
}

// idle reports whether the round has no work for the family so far.
func (f *family) idle() bool {
	return !slices.ContainsFunc(f.volumes, func(v *volume) bool { return v.transfer != nil || v.queued })
}

func (f *family) movesOtherThan(from *disk) bool {
	return slices.ContainsFunc(f.active, func(t *transfer) bool { return t.from != from })
}

func (v *volume) restricted() bool { return v.Wanted().Access == metapb.Policy_SAME_RACK }

func (v *volume) spreads() bool { return v.Wanted().Spread == metapb.Policy_RACK && !v.restricted() }

// allows reports whether the volume's disk type and access allow a class of disks.
func (v *volume) allows(c class) bool {
	wanted := v.Wanted().DiskType
	return (wanted == "" || wanted == c.diskType) && (!v.restricted() || v.home == c.rack)
}

func (v *volume) replica(d *disk) *metapb.Replica {
	i, found := slices.BinarySearchFunc(v.replicas, d.Id, func(m *metapb.Replica, id string) int { return strings.Compare(m.DiskId, id) })
	if !found {
		return nil
	}
	return v.replicas[i]
}

// live reports whether the volume's replica on a disk is reachable and in sync.
func (v *volume) live(d *disk) bool {
	return d.reachable && v.replica(d).GetState() == metapb.Replica_IN
}

func (v *volume) groupsOn(d *disk) (n int) {
	for _, p := range v.layout {
		if p.on(d) {
			n += len(p.groups)
		}
	}
	return n
}

func (p part) on(d *disk) bool { return slices.Contains(p.disks, d) }

func (p part) has(group uint32) bool {
	_, found := slices.BinarySearch(p.groups, group)
	return found
}

// count returns how many of the part's disks, other than except, match.
func (p part) count(except *disk, match func(*disk) bool) (n int) {
	for _, d := range p.disks {
		if d != except && match(d) {
			n++
		}
	}
	return n
}

// redundancy is the number of live replicas.
func (p part) redundancy() int { return p.count(nil, p.live) }

// inRack reports whether a replica other than the one on except is in a rack.
func (p part) inRack(rack string, except *disk) bool {
	return p.count(except, func(d *disk) bool { return d.rack == rack }) > 0
}

func (p part) rackCount() (n int) {
	for i, d := range p.disks {
		if !slices.ContainsFunc(p.disks[:i], func(o *disk) bool { return o.rack == d.rack }) {
			n++
		}
	}
	return n
}

// source returns a replica to copy from: preferred if that is live, or else a live one if any.
func (p part) source(preferred *disk) *disk {
	if preferred != nil && p.live(preferred) {
		return preferred
	}
	return p.disks[max(slices.IndexFunc(p.disks, p.live), 0)]
}

// groupSet is a set of extent groups.
type groupSet map[uint32]bool

func (s groupSet) add(groups []uint32) groupSet {
	for _, group := range groups {
		s[group] = true
	}
	return s
}

func groupsOf(parts []part) groupSet {
	s := groupSet{}
	for _, p := range parts {
		s.add(p.groups)
	}
	return s
}

// divide splits parts into the extent groups that are in the set and the others.
func (s groupSet) divide(parts ...part) (in, out []part) {
	for _, p := range parts {
		var inside, outside []uint32
		for _, group := range p.groups {
			if s[group] {
				inside = append(inside, group)
			} else {
				outside = append(outside, group)
			}
		}
		if inside != nil {
			in = append(in, part{p.volume, p.disks, inside})
		}
		if outside != nil {
			out = append(out, part{p.volume, p.disks, outside})
		}
	}
	return in, out
}

// byVolume yields the parts of each volume, which must be adjacent.
func byVolume(parts []part) iter.Seq2[*volume, []part] {
	return func(yield func(*volume, []part) bool) {
		for start, end := 0, 0; start < len(parts); start = end {
			for end < len(parts) && parts[end].volume == parts[start].volume {
				end++
			}
			if !yield(parts[start].volume, parts[start:end]) {
				return
			}
		}
	}
}
