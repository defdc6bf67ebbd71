// Package planner decides all data movement: rebuild, drain, policy repair, relief of filling disks,
// locality and balance. Its functions are pure and deterministic. See DESIGN.md.
package planner

import (
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// State is the part of a *metadata.View that the planner reads.
type State interface {
	Index() uint64
	Geometry() block.Geometry
	Rebalance() *metapb.RebalanceSettings
	VolumeCount() int
	Layouts() iter.Seq[metadata.Layout]
	Volume(block.VolumeID) *metapb.Volume
	RackOf(block.VolumeID) string
	Attachments(block.VolumeID) []*metapb.Attachment
}

// Observed is what the leader knows beyond the replicated state. The planner modifies none of it.
type Observed struct {
	Cluster placement.Cluster // nodes with their liveness, and disks with their latest figures
	// Usage returns the bytes that an image takes, and how it shares them. Zero and nil mean that
	// the figure has not been reported.
	Usage func(volume, disk string) (used int64, detail *metapb.ImageUsage)
	// These come from the account of space. Either all of them are nil, or none.
	Balance               func(*metapb.Disk) space.Balance
	Loss                  func(d *metapb.Disk, used int64) space.Kind
	Spare                 func(*metapb.Disk) int64
	Freeing               func(*metapb.Disk) bool
	Held                  func(volume, disk string) int64
	Retained, Reclaimable func(block.VolumeID) bool

	Waiting []Waiting // in any order
	// Stalled has the targets towards which a volume's move has recently made no progress, in any order.
	Stalled []query.Replica
	// Overdue has the replicas that have not caught up in time.
	Overdue map[query.Replica]bool

	// StayedSince is the time, like Attachment.created_at, since which a consumer must have stayed on
	// its node for a replica to follow it.
	StayedSince int64

	Now     time.Duration // on any monotonic clock
	History History       // from the previous Result; zero in a leader's first round
}

// Waiting describes writes that a disk has refused for lack of space.
type Waiting struct {
	Volume       block.VolumeID
	Disk         string        // empty: no disk has room for a new extent group
	ExtentGroups []uint32      // the extent groups that the writes are for
	At           time.Duration // of the last report
}

// Result is the outcome of one round of planning.
type Result struct {
	Changes *metapb.PlanMoves // to commit; it fits one command. Nil: no change
	Active  []Work            // the moves that are stored once Changes is committed
	// Queued is the work that later rounds will start, in order of priority. Its targets are
	// provisional, and a volume can appear more than once.
	Queued   []Work
	Problems []Problem // in order of priority
	History  History   // for the next round
	// Shortages has the disks on which reclaimable data must yield to queued work, each with the
	// used bytes that it may keep.
	Shortages map[string]int64
	// NextConsumer is the created_at of the oldest consumer that has yet to stay long enough, or 0.
	NextConsumer int64
}

// Settled reports whether the round found nothing to do or to report, and the passing of time alone
// cannot change that, except for NextConsumer.
func (r Result) Settled() bool {
	h := r.History
	return r.Changes == nil && len(r.Active)+len(r.Queued)+len(r.Problems)+len(h.moved)+len(h.overflows) == 0 && h.at-h.since >= reportLag
}

// Work is a move of one volume.
type Work struct {
	Volume       block.VolumeID
	From, To     string // disk ids, as in metapb.Move
	Reason       metapb.Move_Reason
	Urgent       bool
	ExtentGroups int   // extent groups left
	Bytes        int64 // estimated bytes left to copy
}

// Problem is a layout that violates a volume's policy, or a necessary move that cannot start.
type Problem struct {
	Volume  block.VolumeID
	Disk    string // the disk that data must leave, if any
	Reason  metapb.Move_Reason
	Blocked bool   // no move can solve it now; otherwise one is active or queued
	Cause   string // one sentence, for Condition.problem
	Remedy  string // one sentence; see Advice
	Purge   string // the clause that offers to purge a deleted volume instead of waiting, or ""
	Awaits  bool   // a deleted volume is blocked by something that passes, and not for lack of room
}

// Advice returns the remedy and the offer to purge as one sentence, for Condition.remedy.
func (p Problem) Advice() string {
	if p.Purge == "" {
		return p.Remedy
	}
	return strings.TrimSuffix(p.Remedy, ".") + "; " + p.Purge + "."
}

// Stuck reports whether waiting will not solve the problem.
func (p Problem) Stuck() bool { return p.Blocked && !p.Awaits }

// Plan reviews the stored moves and starts new ones.
func Plan(v State, o Observed) Result {
	r := newRound(v, o)
	r.unblockWrites()
	r.repair()
	r.review(metapb.Move_RELIEF)
	if r.historyComplete() {
		r.relieve()
	}
	r.review(metapb.Move_LOCALITY)
	if r.historyComplete() {
		r.followConsumers()
	}
	r.review(metapb.Move_BALANCE)
	if r.historyComplete() {
		r.unmix()
		r.balance()
		r.gather()
	}
	r.repairDeleted()
	return r.result()
}

// Remedy returns what a primary should do about writes that wait for space. It answers MOVE exactly
// if Plan, given the same writes, makes room for them. w need not be among o.Waiting.
func Remedy(v State, o Observed, w Waiting) metapb.ReportFullResponse_Remedy {
	key := volumeDisk{w.Volume, w.Disk}
	if remedy, ok := o.History.recentRemedy(key, v.Index(), o.Now); ok {
		return remedy
	}
	o.Waiting = append(slices.Clip(o.Waiting), w)
	r := newRound(v, o)
	r.unblockWrites()
	return r.next.remedies[key]
}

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
