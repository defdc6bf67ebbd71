package planner

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	reportLag      = 5 * time.Second        // until reports show the effect of a move
	discardTimeout = time.Minute            // for a source to discard moved data
	overflowPause  = time.Minute            // before balance uses a disk that ran out of room for a family
	overflowMemory = time.Hour              // until estimates for that disk are trusted again
	refusalLag     = 500 * time.Millisecond // until a report of waiting writes reflects discarded data
	remedyLifetime = time.Second
)

// History is what one round tells the next, so that the planner can allow for reports that lag.
// It is immutable.
type History struct {
	valid     bool
	since, at time.Duration // of the first and the last round
	index     uint64        // of the last round's view

	active    []activeMove
	moved     []movedData
	overflows map[volumeDisk]time.Duration // when a disk last ran out of room for a family
	remedies  map[volumeDisk]metapb.ReportFullResponse_Remedy
	deletedOn map[block.VolumeID][]string // see rememberDeleted
}

type volumeDisk struct {
	volume block.VolumeID
	disk   string
}

// movedData is the progress of a move between two rounds.
type movedData struct {
	Work
	at        time.Duration
	discarded time.Duration // when the source was last seen to have leftover data
}

// loadHistory accounts for data that has moved too recently for the reports to be trusted.
func (r *round) loadHistory() {
	h := r.History
	r.next = History{
		valid: true, since: r.Now, at: r.Now, index: r.view.Index(),
		overflows: map[volumeDisk]time.Duration{}, remedies: map[volumeDisk]metapb.ReportFullResponse_Remedy{},
		deletedOn: map[block.VolumeID][]string{},
	}
	if h.valid {
		r.next.since = h.since
	}
	for key, at := range h.overflows {
		if r.Now-at < overflowMemory {
			r.next.overflows[key] = at
		}
	}
	for _, m := range h.moved {
		r.recall(m)
	}
	for _, a := range h.active {
		if v := r.volumeByID[a.Volume]; v != nil {
			if done := a.progress(v, r.disk(a.From), r.disk(a.To)); done.ExtentGroups > 0 {
				r.recall(movedData{done, r.Now, r.Now})
			}
		}
	}
}

// activeMove is a move as a round left it. Its Bytes include those of a replica to drop.
type activeMove struct {
	Work
	groups       []group // of its whole transfer
	extentGroups []uint32
}

// progress returns the part of the move that the volume's layout shows as done.
func (a activeMove) progress(v *volume, from, to *disk) Work {
	listed := groupSet{}.add(a.extentGroups)
	arrived := groupsOf(slices.DeleteFunc(slices.Clone(v.layout), func(p part) bool { return p.on(from) || to != nil && !p.on(to) }))
	done := a.Work
	done.ExtentGroups = 0
	var moved, total int64
	for _, g := range a.groups {
		if !listed[g.index] {
			continue
		}
		if total += g.shared; arrived[g.index] {
			done.ExtentGroups, moved = done.ExtentGroups+1, moved+g.shared
		}
	}
	done.Bytes = portion(a.Bytes, moved, total)
	return done
}

func (r *round) recall(m movedData) {
	v, from, to := r.volumeByID[m.Volume], r.disk(m.From), r.disk(m.To)
	if v == nil {
		return
	}
	if from != nil && from.reachable && v.replica(from).GetMovedGeneration() > 0 && r.Now-m.at < discardTimeout {
		m.discarded = r.Now
	}
	if r.Now-m.discarded >= reportLag {
		return
	}
	r.next.moved = append(r.next.moved, m)
	v.family.recentDisks = append(v.family.recentDisks, from, to)
	refilled := slices.ContainsFunc(r.Waiting, func(w Waiting) bool { return w.Disk == m.From && w.At > m.discarded+refusalLag })
	if from != nil && !refilled {
		from.leaving += m.Bytes
	}
	if to != nil && r.Now-m.at < reportLag {
		to.arriving += m.Bytes
		v.arrived = append(v.arrived, to)
	}
}

// historyComplete reports whether the history covers all moves that the reports may be missing.
func (r *round) historyComplete() bool { return r.Now-r.next.since >= reportLag }

func (r *round) overflowedLately(f *family, d *disk) bool {
	at, ok := r.next.overflows[volumeDisk{f.id, d.Id}]
	return ok && r.Now-at < overflowPause
}

// LastRemedy returns the round's remedy for waiting writes, if it knew of them.
func (h History) LastRemedy(w Waiting) (remedy metapb.ReportFullResponse_Remedy, ok bool) {
	remedy, ok = h.remedies[volumeDisk{w.Volume, w.Disk}]
	return remedy, ok
}

// recentRemedy returns the last round's remedy if it is still current. Primaries repeat their
// reports, and each would otherwise cost a pass over all volumes. MARK_OUT gives up redundancy, so
// it is always decided from the latest figures.
func (h History) recentRemedy(key volumeDisk, index uint64, now time.Duration) (metapb.ReportFullResponse_Remedy, bool) {
	remedy, ok := h.remedies[key]
	return remedy, ok && remedy != metapb.ReportFullResponse_MARK_OUT && index == h.index && now-h.at < remedyLifetime
}
