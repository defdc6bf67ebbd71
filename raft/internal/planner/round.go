package planner

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// round is the working state of one call. Decisions iterate over its slices, never its maps, so
// that they are deterministic.
type round struct {
	Observed
	view      State
	groupSize int64

	disks       []*disk
	diskByID    map[string]*disk
	disksOfNode map[string][]*disk // that take data
	pools       []*pool
	racks       map[string]map[string]bool // with undrained disks, up or down, by type ("": any)
	types       map[string]bool            // of all disks; "" if one has none
	families    []*family
	volumeByID  map[block.VolumeID]*volume
	stored      []*transfer // the moves of live volumes in the view
	storedFrom  map[*fileSystem][]*transfer

	storedDeleted []*transfer
	busy          map[string]bool // by node; set only for the phase of deleted volumes

	active, queued []*transfer // in order of priority
	problems       []Problem
	shortages      map[string]int64
	next           History
	nextConsumer   int64

	anyReclaimable bool // some disk has reclaimable space
	searches       int  // costly searches made, up to maxSearches
}

func newRound(v State, o Observed) *round {
	r := &round{
		Observed: o, view: v, groupSize: v.Geometry().GroupSize(),
		diskByID:    make(map[string]*disk, len(o.Cluster.Disks)),
		disksOfNode: make(map[string][]*disk, len(o.Cluster.Nodes)),
		racks:       map[string]map[string]bool{},
		types:       map[string]bool{},
		volumeByID:  make(map[block.VolumeID]*volume, v.VolumeCount()),
		shortages:   map[string]int64{},
		storedFrom:  map[*fileSystem][]*transfer{},
	}
	r.loadDisks()
	r.loadVolumes()
	r.loadMoves()
	r.loadHistory()
	r.loadWaiting()
	r.buildPools()
	return r
}

// transfer is a job with its target.
type transfer struct {
	*job
	to       *disk // nil: a replica is dropped, or the target of queued work is still open
	kept     bool  // it is stored, and has passed its review
	reviewed bool
}

// submit starts a transfer if it can start now, and otherwise queues it.
func (r *round) submit(t *transfer) {
	if r.mayStart(t) {
		r.activate(t, t.size(t.to))
	} else {
		r.enqueue(t)
	}
}

func (r *round) mayStart(t *transfer) bool {
	switch {
	case t.claimed():
		return false
	case t.urgent:
		return true
	case r.paused(t.job), r.delaysLive(t), slices.ContainsFunc(t.parts, func(p part) bool { return p.queued }):
		return false
	case t.reason != metapb.Move_REBUILD && t.family.movesOtherThan(t.from):
		return false // relatives stay in step, so that they get the same targets
	}
	return t.to == nil || t.to.hasSlot(t.job, t.size(t.to)) && t.source().hasSlot(t.job, t.size(t.to))
}

func (r *round) paused(j *job) bool {
	return r.view.Rebalance().GetPaused() && !j.urgent && j.reason != metapb.Move_REBUILD
}

// activate makes a transfer part of the plan. uncopied is the part of it that the target's report
// cannot include yet.
func (r *round) activate(t *transfer, uncopied int64) {
	r.active = append(r.active, t)
	for _, p := range t.parts {
		p.transfer = t
	}
	if t.stalled() { // it must not hold up other work
		return
	}
	t.family.active = append(t.family.active, t)
	t.reserve()
	if t.to != nil {
		t.to.committed += uncopied + t.growth
		t.to.contested = t.to.contested || !t.kept
		for _, d := range []*disk{t.to, t.source()} {
			d.transfers++
			d.transferBytes += t.size(t.to)
			if t.reason == metapb.Move_REBUILD && t.yields() {
				d.snapshotRebuilds++
			}
		}
	}
}

func (r *round) enqueue(t *transfer) {
	r.queued = append(r.queued, t)
	for _, p := range t.parts {
		p.queued = true
	}
	if t.to != nil || t.goal == dropReplica {
		t.reserve()
	}
}

func (t *transfer) reserve() {
	if t.to != nil {
		t.to.expect(t.size(t.to) + t.growth)
	}
	if t.from != nil {
		t.from.leaving += t.shared
		t.from.firmLeaving += t.growth
	}
}

func (t *transfer) stalled() bool {
	return slices.ContainsFunc(t.parts, func(p part) bool { return slices.Contains(p.stalls, t.to) })
}
