package liveness

import (
	"maps"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Absences is the state of the rebuild clocks; see raft/internal/leader/DESIGN.md. It is replaced,
// never changed.
type Absences struct {
	Longest map[string]time.Duration // by disk: the most advanced clock that runs for it or its replicas
	Overdue map[query.Replica]bool   // their clocks have expired
}

// Absences returns what the leader has last published.
func (o *Observations) Absences() Absences {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.absences
}

// SetAbsences publishes the clocks of a term.
func (t *Tracker) SetAbsences(term uint64, a Absences) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if term != t.term {
		return
	}
	if !maps.Equal(t.absences.Overdue, a.Overdue) {
		t.revision++
	}
	t.absences = a
}

// inheritedAbsences finds the replicas that an earlier leader has begun to rebuild.
func inheritedAbsences(v *metadata.View) Absences {
	a := Absences{Overdue: map[query.Replica]bool{}}
	for id, m := range v.Moves() {
		if m.GetReason() == metapb.Move_REBUILD && !query.Disk(v, m.GetFromDisk()).GetLost() {
			a.Overdue[query.Replica{Volume: id, Disk: m.GetFromDisk()}] = true
		}
	}
	return a
}

// Miss describes a replica that is out, or a disk that is absent as a whole.
type Miss struct {
	// Timed means that its clock runs. That of a replica does while its primary reports it, its disk
	// is present, and its volume has a source. It stands still for a replica that awaits an upload.
	Timed bool
	Left  int64 // as in metapb.MissingReplica
}

// Missed returns the replicas that are out and, with the zero volume id, the disks that are absent.
func (o *Observations) Missed(v *metadata.View, term uint64) map[query.Replica]Miss {
	missing, present, disks := map[query.Replica]Miss{}, map[string]bool{}, o.Disks(v)
	overload := overloaded(disks)
	for _, d := range disks {
		if d.Stalled() || sluggish(d) && !overload || o.ObservedUnavailable(v, d.GetId(), term) {
			missing[query.Replica{Disk: d.GetId()}] = Miss{Timed: true}
		} else {
			present[d.GetId()] = !sluggish(d) && o.Up(d.GetNode())
		}
	}
	for vol := range v.Degraded() {
		id := query.ID(vol.GetId())
		for _, m := range v.Replicas(id) {
			if replica := (query.Replica{Volume: id, Disk: m.GetDiskId()}); m.GetState() == metapb.Replica_OUT {
				left, reported := o.slownessAt(v.Grant(id).GetNode()).missing[replica]
				missing[replica] = Miss{Timed: reported && present[replica.Disk] && !o.Blocked(v, id) && !v.AwaitsUpload(id, replica.Disk), Left: left}
			}
		}
	}
	return missing
}

func sluggish(d *metapb.Disk) bool {
	return d.GetImpairment() == metapb.Disk_SLOW || d.GetImpairment() == metapb.Disk_FLAPPING
}

// overloaded reports whether most disks make too little progress. Rebuilds would add to that.
func overloaded(disks []*metapb.Disk) bool {
	usable, impaired := 0, 0
	for _, d := range disks {
		if d.GetState() != metapb.Disk_FAILED {
			usable++
		}
		if d.Stalled() || sluggish(d) {
			impaired++
		}
	}
	return 2*impaired > usable
}
