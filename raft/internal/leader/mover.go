package leader

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// WaitingFor is how long a write counts as waiting; its primary reports twice a second.
	WaitingFor = 2 * time.Second
	// stallAttempts is how often a primary starts to copy to one target, without finishing an extent
	// group, until the planner looks for another. Time says nothing, because of the rate limit. One
	// unreadable group can use two attempts, in a batch and alone, and the next group must still get its turn.
	stallAttempts = 4
	// StalledFor is how long the planner then avoids that target for the volume.
	StalledFor = time.Minute

	planEvery = time.Second
	// minPlanRest lets one round handle a burst of wake-ups.
	minPlanRest = 20 * time.Millisecond
	// The loop rests for these multiples of a round's duration, so that planning takes at most a
	// fifth of a core, and a twentieth if nothing wakes it.
	busyRestFactor, idleRestFactor = 4, 19

	// Within these bounds, a call that reports the plan computes a fresh one.
	freshPlanVolumes = 200
	freshPlanCost    = 100 * time.Millisecond
)

// Mover runs the planner, and keeps what the leader has learnt about data movement in its term. See
// "Moving data" in DESIGN.md.
type Mover struct {
	Env
	// LocalityAfter is how long a consumer stays on a node before a replica follows it there.
	LocalityAfter time.Duration

	wakeups chan struct{} // holds at most one request for a round
	lull    Lull          // used only by Round

	mu        sync.Mutex
	term      uint64
	began     time.Time
	waiting   map[query.Replica]waitingWrites
	attempts  map[query.Replica]int       // by target, since it last received an extent group
	stalled   map[query.Replica]time.Time // by target
	history   planner.History
	last      *Plan // nil before the first round
	bytesDone int64 // since the plan was last empty
}

type waitingWrites struct {
	groups      []uint32
	first, last time.Time // reports
}

// NewMover returns a Mover that has seen no term.
func NewMover(env Env) *Mover {
	return &Mover{
		Env: env, began: env.Clock(), wakeups: make(chan struct{}, 1),
		waiting: map[query.Replica]waitingWrites{}, attempts: map[query.Replica]int{}, stalled: map[query.Replica]time.Time{},
	}
}

// BeginTerm forgets earlier terms.
func (m *Mover) BeginTerm(term uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if term <= m.term {
		return
	}
	m.term, m.began, m.history, m.last, m.bytesDone = term, m.Clock(), planner.History{}, nil, 0
	clear(m.waiting)
	clear(m.attempts)
	clear(m.stalled)
}

// Wake asks for a round of planning soon.
func (m *Mover) Wake() { offer(m.wakeups, struct{}{}) }

// WritesWait reports whether a volume's primary has just reported a full disk.
func (m *Mover) WritesWait(volume block.VolumeID) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	for id, w := range m.waiting {
		if id.Volume == volume && m.Clock().Sub(w.last) <= WaitingFor {
			return true
		}
	}
	return false
}

// noteWaiting records a primary's report of a full disk, and returns the time of the first.
func (m *Mover) noteWaiting(w planner.Waiting) (since time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	id := query.Replica{Volume: w.Volume, Disk: w.Disk}
	old, known := m.waiting[id]
	if !known {
		old.first = m.Clock()
	}
	if !known || !slices.Equal(old.groups, w.ExtentGroups) {
		m.Wake()
	}
	m.waiting[id] = waitingWrites{groups: w.ExtentGroups, first: old.first, last: m.Clock()}
	return old.first
}

// Attempted records that a primary starts to copy an extent group to a target.
func (m *Mover) Attempted(volume block.VolumeID, disk string) {
	target := query.Replica{Volume: volume, Disk: disk}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.attempts[target]++; m.attempts[target] >= stallAttempts {
		m.stalled[target] = m.Clock()
		m.Wake()
	}
}

// Committed records the progress that a command made on its volume's move, if any. The end of a
// move makes way for the next.
func (m *Mover) Committed(before *metadata.View, f *metapb.FencedCommand) {
	_, id, err := query.VolumeByID(before, f.GetFence().GetVolumeId())
	if err != nil || before.Move(id) == nil {
		return
	}
	if move := f.GetMoveExtentGroup(); move != nil {
		m.copied(query.Replica{Volume: id, Disk: before.Move(id).GetToDisk()}, 1+len(move.GetFurtherGroups()))
	}
	if m.View().Move(id) == nil {
		m.Wake()
	}
}

// copied records that some extent groups have reached a target.
func (m *Mover) copied(target query.Replica, groups int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.attempts, target)
	delete(m.stalled, target)
	if m.last == nil {
		return
	}
	for _, work := range m.last.Active {
		if work.Volume == target.Volume {
			m.bytesDone += work.Bytes / int64(max(work.ExtentGroups, groups)) * int64(groups)
		}
	}
}

// hasReports reports whether writes wait or targets are stalled.
func (m *Mover) hasReports() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.waiting)+len(m.stalled) > 0
}

// observe gathers the planner's unreplicated input, without the reports that have expired.
func (m *Mover) observe(v *metadata.View) planner.Observed {
	topology, account := m.Nodes.Topology(v), m.Space.Recent(v)
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	maps.DeleteFunc(m.waiting, func(_ query.Replica, w waitingWrites) bool { return now.Sub(w.last) > WaitingFor })
	maps.DeleteFunc(m.stalled, func(_ query.Replica, at time.Time) bool { return now.Sub(at) > StalledFor })
	o := planner.Observed{Now: now.Sub(m.began), History: m.history, Cluster: topology, StayedSince: now.Add(-m.LocalityAfter).UnixNano()}
	o.Balance, o.Loss, o.Held, o.Freeing, o.Reclaimable = account.BesideMoves, account.Loss, account.Held, account.Freeing, v.Reclaimable
	o.Spare, o.Overdue = account.Spare, m.Nodes.Absences().Overdue
	o.Retained = func(id block.VolumeID) bool { return account.Retained(id) && v.Reclaimable(id) } // the account may be older
	o.Usage = func(volume, disk string) (int64, *metapb.ImageUsage) {
		return m.Nodes.Usage.Used(volume, disk), m.Nodes.Usage.Detail(volume, disk)
	}
	for id, w := range m.waiting {
		o.Waiting = append(o.Waiting, planner.Waiting{Volume: id.Volume, Disk: id.Disk, ExtentGroups: w.groups, At: w.last.Sub(m.began)})
	}
	o.Stalled = slices.Collect(maps.Keys(m.stalled))
	return o
}

// publish stores the plan that a round of a term made from v.
func (m *Mover) publish(term uint64, v *metadata.View, p *Plan) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if term != m.term {
		return
	}
	if m.last = p; len(p.Active)+len(p.Queued) == 0 {
		m.bytesDone = 0
	}
	maps.DeleteFunc(m.attempts, func(id query.Replica, _ int) bool { return v.Move(id.Volume).GetToDisk() != id.Disk })
}

// keepHistory stores the history of a round whose changes are committed.
func (m *Mover) keepHistory(term uint64, h planner.History) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if term == m.term {
		m.history = h
	}
}

// LastPlan returns the plan of the term's last round, or nil.
func (m *Mover) LastPlan() *Plan {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.last
}

// BytesDone returns the bytes moved since the plan was last empty.
func (m *Mover) BytesDone() int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.bytesDone
}

// Plan is the result of one round. It is immutable.
type Plan struct {
	planner.Result
	cost      time.Duration // of computing it
	BytesLeft int64
	Blocked   []planner.Problem
	ByVolume  map[block.VolumeID][]planner.Problem
	stuckOn   map[string][]block.VolumeID // by the disk that they must leave
	moving    map[block.VolumeID]bool     // it has active or queued work
}

// Stuck reports whether a volume has problems, and waiting will solve none of them.
func (p *Plan) Stuck(id block.VolumeID) bool {
	problems := p.ByVolume[id]
	return len(problems) > 0 && !p.moving[id] && !slices.ContainsFunc(problems, func(x planner.Problem) bool { return !x.Stuck() })
}

// Round runs the planner once and commits its changes. It returns the time spent planning. Rounds
// must not overlap.
func (m *Mover) Round(ctx context.Context, term uint64) (time.Duration, error) {
	v := m.View()
	if v.Cluster() == nil {
		return 0, nil
	}
	if m.hasReports() {
		m.lull.End()
	}
	if m.lull.Lasts(m.Clock(), term, v.Index(), m.Nodes.Revision(), m.Nodes.Usage.Revision()) {
		return 0, nil
	}
	o := m.observe(v)
	p := newPlan(v, o)
	m.publish(term, v, p)
	unheard := slices.ContainsFunc(o.Cluster.Nodes, presumedUp)
	if unheard || !p.Settled() || len(o.Waiting)+len(o.Stalled) > 0 {
		m.lull.End()
	}
	if p.NextConsumer != 0 {
		m.lull.EndBy(time.Unix(0, p.NextConsumer).Add(m.LocalityAfter))
	}
	if unheard && len(o.Waiting) == 0 {
		return p.cost, nil
	}
	if p.Changes != nil {
		ctx, cancel := context.WithTimeout(ctx, commitTimeout)
		defer cancel()
		if _, err := m.Propose(ctx, &metapb.Command{Kind: &metapb.Command_PlanMoves{PlanMoves: p.Changes}}); err != nil {
			return p.cost, err
		}
	}
	m.keepHistory(term, p.History)
	return p.cost, nil
}

// Rest waits until the round after one of the given cost is due. It returns false if ctx has ended.
func (m *Mover) Rest(ctx context.Context, cost time.Duration) bool {
	least, most := max(minPlanRest, busyRestFactor*cost), max(planEvery, idleRestFactor*cost)
	return wait.Sleep(ctx, least) && wait.SleepOr(ctx, most-least, m.wakeups)
}

// presumedUp reports whether a node counts as up only because the leader is new.
func presumedUp(n *metapb.Node) bool { return n.GetUp() && n.GetSeenAt() == 0 }

func newPlan(v *metadata.View, o planner.Observed) *Plan {
	began := time.Now()
	p := &Plan{Result: planner.Plan(v, o), ByVolume: map[block.VolumeID][]planner.Problem{}, stuckOn: map[string][]block.VolumeID{}}
	p.moving = map[block.VolumeID]bool{}
	for _, work := range slices.Concat(p.Active, p.Queued) {
		p.BytesLeft, p.moving[work.Volume] = p.BytesLeft+work.Bytes, true
	}
	for _, problem := range p.Problems {
		p.ByVolume[problem.Volume] = append(p.ByVolume[problem.Volume], problem)
		if problem.Blocked && (problem.Reason != metapb.Move_POLICY || !v.Reclaimable(problem.Volume)) {
			p.Blocked = append(p.Blocked, problem)
		}
		if problem.Stuck() && problem.Reason != metapb.Move_POLICY {
			p.stuckOn[problem.Disk] = append(p.stuckOn[problem.Disk], problem.Volume)
		}
	}
	p.cost = time.Since(began)
	return p
}

// cheapToPlan reports whether a call can afford to run the planner itself.
func cheapToPlan(v *metadata.View, last *Plan) bool {
	return v.VolumeCount() <= freshPlanVolumes && (last == nil || last.cost <= freshPlanCost)
}

// CurrentPlan returns the plan to report. In a large cluster that is the last round's, and may name
// deleted volumes. If there is none yet, the plan is empty and ok is false.
func (m *Mover) CurrentPlan(v *metadata.View) (p *Plan, ok bool) {
	switch last := m.LastPlan(); {
	case cheapToPlan(v, last):
		return newPlan(v, m.observe(v)), true
	case last != nil:
		return last, true
	}
	return new(Plan), false
}

// ReportFull records that writes wait for a disk, and returns their remedy.
func (m *Mover) ReportFull(v *metadata.View, w planner.Waiting) metapb.ReportFullResponse_Remedy {
	fresh := m.peersHeardSince(v, w, m.noteWaiting(w))
	remedy := m.remedy(v, w)
	if remedy == metapb.ReportFullResponse_MARK_OUT && !fresh {
		// Equal disks fill up together, so the writes wait for the others' next heartbeats.
		return metapb.ReportFullResponse_MOVE
	}
	return remedy
}

// remedy returns the planner's answer to waiting writes. In a large cluster, where a pass for each
// report would swamp the leader, they wait for the next round to decide.
func (m *Mover) remedy(v *metadata.View, w planner.Waiting) metapb.ReportFullResponse_Remedy {
	last := m.LastPlan()
	if cheapToPlan(v, last) {
		return planner.Remedy(v, m.observe(v), w)
	}
	if last != nil {
		if remedy, ok := last.History.LastRemedy(w); ok {
			return remedy
		}
	}
	return metapb.ReportFullResponse_MOVE
}

// peersHeardSince reports whether the running nodes of a volume's other replicas were heard from
// since a time.
func (m *Mover) peersHeardSince(v *metadata.View, w planner.Waiting, since time.Time) bool {
	for _, replica := range v.Replicas(w.Volume) {
		node := query.Disk(v, replica.GetDiskId()).GetNode()
		if at, _ := m.Nodes.LastSeen(node); replica.GetDiskId() != w.Disk && m.Nodes.Up(node) && at.Before(since) {
			return false
		}
	}
	return true
}

// CheckFullMarkOut refuses to mark a full replica out unless that is still the remedy. The state
// machine refuses an outdated fence.
func (m *Mover) CheckFullMarkOut(v *metadata.View, fence *metapb.Fence, disk string) error {
	vol, id, err := query.VolumeByID(v, fence.GetVolumeId())
	if err != nil || fence.GetGeneration() < v.Grant(id).GetGeneration() || fence.GetVersion() < vol.GetVersion() {
		return err
	}
	if planner.Remedy(v, m.observe(v), planner.Waiting{Volume: id, Disk: disk}) != metapb.ReportFullResponse_MARK_OUT {
		return fmt.Errorf("%w: the replica of volume %q on disk %.80s is not marked out for lack of space: "+
			"its data can move, or too few other replicas have room", block.ErrPrecondition, vol.GetName(), disk)
	}
	return nil
}
