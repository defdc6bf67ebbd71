package leader

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

const (
	// ReservedFor is how long a reservation lasts unless it is renewed.
	ReservedFor = time.Minute
	// checkedFor is how long a restore may take from its check to its own reservation.
	checkedFor = 15 * time.Minute
	// ReportsSettle is how long a disk's reports may contradict each other after a change.
	ReportsSettle = 5 * time.Second
	// freeingLimit is how long a disk may make no progress in deleting reclaimed images.
	freeingLimit = time.Minute
)

// Accountant supplies the account of space; see raft/internal/space/DESIGN.md. It is safe for
// concurrent use.
type Accountant struct {
	// Admission is held from an admission until the account shows it, or several could pass on the
	// same free space.
	Admission sync.Mutex

	nodes *liveness.Tracker
	clock func() time.Time
	last  atomic.Pointer[timedSurvey]

	mu      sync.Mutex
	holds   map[string]renewals // by volume id
	checks  map[string]check    // likewise
	freeing map[string]*freeing // by disk id
}

type timedSurvey struct {
	*space.Survey
	inputs surveyInputs
	rested time.Time // when another one is affordable, in real time
}

type surveyInputs struct {
	view         *metadata.View
	nodes, usage uint64
}

// hold is a reservation that is not replicated.
type hold struct {
	space.Need
	at time.Time
}

// renewals are the recent holds of one volume, oldest first. There is at least one.
type renewals []hold

// current omits the holds that were replaced so long ago that the reports show what they have spent.
func (r renewals) current(now time.Time) renewals {
	for len(r) > 1 && now.Sub(r[1].at) >= ReportsSettle {
		r = r[1:]
	}
	return r
}

// need returns the most that any of the holds has on each disk.
func (r renewals) need() space.Need {
	most := space.Need{Unplaced: r[len(r)-1].Unplaced}
	for _, h := range r {
		for disk, bytes := range h.Disks {
			most.Add(disk, bytes-most.Disks[disk])
		}
	}
	return most
}

// Restore is what a restore in place has asked for.
type Restore struct {
	Discard bool
	Writes  space.Writes
}

// check is the hold of a restore in place that may not have begun.
type check struct {
	hold
	Restore
	earlier string // identifies the volume's previous restore
}

func (c check) begun(vol *metapb.Volume) bool {
	return vol.GetOverwrite().GetRunning() && vol.GetOverwrite().GetSnapshotId() != c.earlier
}

// freeing follows a disk that deletes reclaimed data.
type freeing struct {
	images       []string // volume ids
	bytes        int64    // left to free
	used, stored int64    // the disk's and the images' bytes in the last report
	unexplained  int64    // at the start
	progressAt   time.Time
}

// NewAccountant returns an Accountant without reservations.
func NewAccountant(nodes *liveness.Tracker, clock func() time.Time) *Accountant {
	return &Accountant{nodes: nodes, clock: clock, holds: map[string]renewals{}, checks: map[string]check{}, freeing: map[string]*freeing{}}
}

// Current returns the account of a state. It may take a pass over all volumes.
func (a *Accountant) Current(v *metadata.View) *space.Account { return a.account(v, a.survey(v)) }

// Recent is like Current, but in a large cluster its volumes may be some seconds old.
func (a *Accountant) Recent(v *metadata.View) *space.Account {
	if last := a.last.Load(); last != nil && time.Now().Before(last.rested) {
		return a.Last(v)
	}
	return a.Current(v)
}

// Last is like Recent, but leaves the passes over a large cluster to the leader's loops.
func (a *Accountant) Last(v *metadata.View) *space.Account {
	if last := a.last.Load(); last != nil && v.VolumeCount() > freshPlanVolumes {
		return a.account(v, last.Survey)
	}
	return a.Current(v)
}

func (a *Accountant) survey(v *metadata.View) *space.Survey {
	inputs := surveyInputs{v, a.nodes.Revision(), a.nodes.Usage.Revision()}
	if last := a.last.Load(); last != nil && last.inputs == inputs && v.VolumeCount() > freshPlanVolumes {
		return last.Survey
	}
	began := time.Now()
	s := space.NewSurvey(v, &a.nodes.Usage, a.nodes.Dependable)
	a.last.Store(&timedSurvey{s, inputs, time.Now().Add(idleRestFactor * time.Since(began))})
	return s
}

// account adds the latest reports and the holds to a survey.
func (a *Accountant) account(v *metadata.View, s *space.Survey) *space.Account {
	topology, needs := a.nodes.Topology(v), map[string]space.Need{}
	a.mu.Lock()
	defer a.mu.Unlock()
	now := a.clock()
	maps.DeleteFunc(a.holds, func(_ string, r renewals) bool { return now.Sub(r[len(r)-1].at) > ReservedFor })
	maps.DeleteFunc(a.checks, func(_ string, c check) bool { return now.Sub(c.at) > checkedFor })
	for id, r := range a.holds {
		needs[id] = r.current(now).need()
	}
	for id, c := range a.checks {
		if c.begun(v.Volume(query.ID(id))) {
			needs[id] = c.Need
		}
	}
	maps.DeleteFunc(a.freeing, func(disk string, f *freeing) bool {
		return slices.ContainsFunc(f.images, func(id string) bool { return s.Stranded(id, disk) && v.Volume(query.ID(id)) != nil })
	})
	return space.New(s, topology, space.Pending{Needs: needs, Freeing: a.followFreeing(topology, now)})
}

// followFreeing returns the bytes that disks will still free, and forgets those that have finished.
func (a *Accountant) followFreeing(topology placement.Cluster, now time.Time) map[string]int64 {
	left := map[string]int64{}
	for _, d := range topology.Disks {
		f := a.freeing[d.GetId()]
		if f == nil {
			continue
		}
		var stored int64
		for _, id := range f.images {
			stored += a.nodes.Usage.Used(id, d.GetId())
		}
		freed := min(f.bytes, max(0, f.used-space.Used(d)))
		if freed >= space.WorthFreeing(d.GetCapacity()) || stored < f.stored {
			f.progressAt = now
		}
		f.bytes, f.used, f.stored = f.bytes-freed, space.Used(d), stored
		// An image that has lost its extent groups keeps its index.
		gone := stored < space.WorthFreeing(d.GetCapacity()) || f.bytes == 0
		switch idle := now.Sub(f.progressAt); {
		case idle >= freeingLimit, gone && idle >= ReportsSettle:
			delete(a.freeing, d.GetId())
		case gone: // other images may have taken the space as fast as it became free
			left[d.GetId()] = min(f.bytes, max(0, a.unexplained(d)-f.unexplained))
		default:
			left[d.GetId()] = f.bytes
		}
	}
	return left
}

// unexplained returns the used bytes of a disk that are in no image. Deleted images add to them
// until their blocks are free.
func (a *Accountant) unexplained(d *metapb.Disk) int64 {
	return space.Used(d) - a.nodes.Usage.ChargedOn(d.GetId())
}

// expect records that a disk will delete an item.
func (a *Accountant) expect(d *metapb.Disk, it space.Item) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f := a.freeing[it.Disk]
	if f == nil {
		f = &freeing{used: space.Used(d), unexplained: a.unexplained(d)}
		a.freeing[it.Disk] = f
	}
	f.images, f.bytes, f.progressAt = slices.Concat(f.images, it.Images), f.bytes+it.Bytes, a.clock()
}

// Reserve admits the need of a load or a revert, and holds its space for ReservedFor. If it is
// admitted, it replaces the volume's earlier one. Admissions must not overlap.
func (a *Accountant) Reserve(v *metadata.View, vol *metapb.Volume, need space.Need, s space.Standing) error {
	if !need.None() {
		if err := a.Current(v).Admit(vol, need, s); err != nil {
			return err
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	id := vol.GetId()
	if need.None() {
		delete(a.holds, id)
	} else {
		a.holds[id] = append(a.holds[id].current(a.clock()), hold{need, a.clock()})
	}
	// A loader's first request is empty, and precedes its estimate.
	if estimated := !need.None() || s != space.Requested; estimated && a.checks[id].begun(vol) {
		delete(a.checks, id)
	}
	return nil
}

// Check admits a restore in place. Once that has begun, it holds the space until its loader states
// its own need.
func (a *Accountant) Check(v *metadata.View, vol *metapb.Volume, r Restore, s space.Standing) (err error) {
	need := r.Writes.NeedWithMove(v, vol)
	if r.Discard {
		need, err = a.Current(v).AdmitReplacement(vol, r.Writes.Total())
	} else {
		err = a.Current(v).Admit(vol, need, s)
	}
	if err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.checks[vol.GetId()] = check{hold{need, a.clock()}, r, vol.GetOverwrite().GetSnapshotId()}
	return nil
}

// Recheck repeats the check of a restore that is about to begin, since other work may have taken
// its space. No admission may come between this call and the beginning.
func (a *Accountant) Recheck(v *metadata.View, vol *metapb.Volume, discard bool) error {
	a.mu.Lock()
	c, found := a.checks[vol.GetId()]
	a.mu.Unlock()
	if !found || c.Discard != discard || c.earlier != vol.GetOverwrite().GetSnapshotId() {
		return nil
	}
	return a.Check(v, vol, c.Restore, space.Requested)
}

// AdmitVolume refuses a new or changed volume whose copy or preallocation does not fit.
func (a *Accountant) AdmitVolume(v *metadata.View, vol *metapb.Volume) error {
	old := v.Volume(query.ID(vol.GetId()))
	if need := space.CloneNeed(v, &a.nodes.Usage, vol); old == nil && !need.None() {
		if err := a.Current(v).Admit(vol, need, space.Requested); err != nil {
			return err
		}
	}
	more := !old.Preallocated() || vol.GetWantedSize() > old.GetWantedSize() || vol.Wanted().NeedsMoreThan(old.Wanted())
	if !vol.Preallocated() || !more {
		return nil
	}
	return a.Current(v).AdmitPreallocation(vol)
}
