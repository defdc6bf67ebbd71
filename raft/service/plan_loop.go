package service

import (
	"context"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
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

// plan is the result of one round. It is immutable.
type plan struct {
	planner.Result
	cost      time.Duration // of computing it
	bytesLeft int64
	blocked   []planner.Problem
	problems  map[block.VolumeID][]planner.Problem
}

// planLoop plans moves while this server leads.
func (s *Service) planLoop() {
	for {
		cost, err := s.planRound()
		s.logRetry("cannot commit the planned moves; will retry", err)
		periodic := time.After(max(planEvery, idleRestFactor*cost))
		select {
		case <-time.After(max(minPlanRest, busyRestFactor*cost)):
		case <-s.life.Done():
			return
		}
		select {
		case <-s.movement.wakeups:
		case <-periodic:
		case <-s.life.Done():
			return
		}
	}
}

// planRound runs the planner once and commits its changes. It returns the time spent planning.
func (s *Service) planRound() (time.Duration, error) {
	s.movement.round.Lock()
	defer s.movement.round.Unlock()
	state, _ := s.consensus.Leadership()
	v := s.machine.View()
	if !state.Leads || v.Cluster() == nil || !plansMoves(v) {
		return 0, nil
	}
	s.beginTerm()
	o := s.observe(v)
	p := newPlan(v, o)
	s.movement.publish(state.Term, v, p)
	if slices.ContainsFunc(o.Cell.Nodes, presumedUp) && len(o.Waiting) == 0 {
		return p.cost, nil
	}
	if p.Changes != nil {
		ctx, cancel := context.WithTimeout(s.life, defaultDeadline)
		defer cancel()
		if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_PlanMoves{PlanMoves: p.Changes}}); err != nil {
			return p.cost, err
		}
	}
	s.movement.keepHistory(state.Term, p.History)
	return p.cost, nil
}

// plansMoves reports whether all servers follow planned moves.
func plansMoves(v *metadata.View) bool { return v.Level() >= metadata.LevelPlanner }

// presumedUp reports whether a node counts as up only because the leader is new.
func presumedUp(n *metapb.Node) bool { return n.GetUp() && n.GetSeenAt() == 0 }

// observe gathers the planner's unreplicated input.
func (s *Service) observe(v *metadata.View) planner.Observed {
	o := s.movement.observed()
	o.Cell = s.nodes.cell(v)
	o.Usage = func(volume, disk string) (int64, *metapb.ImageUsage) {
		return s.nodes.usage.of(volume, disk), s.nodes.usage.detail(volume, disk)
	}
	return o
}

func newPlan(v *metadata.View, o planner.Observed) *plan {
	began := time.Now()
	p := &plan{Result: planner.Plan(v, o), problems: map[block.VolumeID][]planner.Problem{}}
	for _, work := range slices.Concat(p.Active, p.Queued) {
		p.bytesLeft += work.Bytes
	}
	for _, problem := range p.Problems {
		p.problems[problem.Volume] = append(p.problems[problem.Volume], problem)
		if problem.Blocked {
			p.blocked = append(p.blocked, problem)
		}
	}
	p.cost = time.Since(began)
	return p
}

// cheapToPlan reports whether a call can afford to run the planner itself.
func cheapToPlan(v *metadata.View, last *plan) bool {
	return v.VolumeCount() <= freshPlanVolumes && (last == nil || last.cost <= freshPlanCost)
}

// currentPlan returns the plan to report. In a large cluster that is the last round's, and may name
// deleted volumes. If there is none yet, the plan is empty and ok is false.
func (s *Service) currentPlan(v *metadata.View) (p *plan, ok bool) {
	switch last := s.movement.lastPlan(); {
	case !plansMoves(v):
	case cheapToPlan(v, last):
		return newPlan(v, s.observe(v)), true
	case last != nil:
		return last, true
	}
	return new(plan), false
}
