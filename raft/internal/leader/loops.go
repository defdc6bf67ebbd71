package leader

import (
	"context"
	"errors"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// roundTimeout limits a round of WhileLeading.
const roundTimeout = 30 * time.Second

// Start starts the goroutines that react to elections and to changes of the state.
func (l *Leader) Start() {
	l.config.Go(l.followElections)
	l.config.Go(l.planMoves)
}

// StartRounds starts the periodic work. Its timers use real time, not Config.Clock.
func (l *Leader) StartRounds() {
	l.withPauses(BalanceEvery, l.Balancer.Round)
	l.withPauses(MaintainEvery, l.Growth.Round)
	l.WhileLeading(MaintainEvery, func(ctx context.Context, term uint64) {
		l.Rebuilder.Round(ctx, term)
		l.Clones.Round(ctx, term)
	})
	outages := &liveness.OutageRecorder{Nodes: l.Nodes}
	l.WhileLeading(liveness.OutagesEvery, func(ctx context.Context, term uint64) {
		l.recordOutages(ctx, outages.Changes(l.View(), term))
	})
	l.WhileLeading(MaintainEvery, func(ctx context.Context, term uint64) {
		l.LogRetry("cannot rebuild or remove a node that is gone; retrying", l.Departures.Round(ctx, term))
	})
	l.WhileLeading(reclaimEvery, l.ReclaimRound)
	l.WhileLeading(MaintainEvery, func(ctx context.Context, term uint64) {
		l.LogRetry("cannot roll back a restore in place; retrying", l.Overwrites.Round(ctx, term))
	})
	l.WhileLeading(exportersEvery, l.Exporters.Round)
	l.WhileLeading(scrubsEvery, l.IntegrityRound)
	l.WhileLeading(inventoryEvery, func(_ context.Context, term uint64) {
		l.Recovery.Round(l.config.Lifetime, term) // listing large disks may take longer than roundTimeout
	})
}

// WhileLeading starts a goroutine that calls round periodically whenever this server leads.
func (l *Leader) WhileLeading(period time.Duration, round func(ctx context.Context, term uint64)) {
	l.config.Go(func(lifetime context.Context) {
		wait.Every(lifetime, period, func() {
			if term, leads := l.BeginTerm(); leads {
				ctx, cancel := context.WithTimeout(lifetime, roundTimeout)
				defer cancel()
				round(ctx, term)
			}
		})
	})
}

// withPauses is like WhileLeading, for rounds that return the pause before the next one.
func (l *Leader) withPauses(first time.Duration, round func(ctx context.Context, term uint64) time.Duration) {
	l.config.Go(func(lifetime context.Context) {
		for pause := first; wait.Sleep(lifetime, pause); {
			if term, leads := l.BeginTerm(); leads {
				pause = round(lifetime, term)
			}
		}
	})
}

// LogRetry logs the error of a round of background work, if any. A change of leader interrupts
// such work, which is routine.
func (l *Leader) LogRetry(msg string, err error) {
	switch {
	case err == nil || l.config.Lifetime.Err() != nil:
	case errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrUnknown):
		l.Log.Info(msg, "err", err)
	default:
		l.Log.Warn(msg, "err", err)
	}
}

// followElections resets failure detection whenever this server becomes the leader, and initialises
// a new cluster.
func (l *Leader) followElections(lifetime context.Context) {
	for {
		state, changed := l.config.Consensus.Leadership()
		var retry <-chan time.Time
		if state.Leads {
			l.BeginTerm()
			if err := l.config.Initialise(); err != nil {
				l.LogRetry("the cluster could not be initialised; will retry", err)
				retry = time.After(time.Second)
			}
		}
		select {
		case <-retry:
		case <-changed:
		case <-lifetime.Done():
			return
		}
	}
}

func (l *Leader) planMoves(lifetime context.Context) {
	for {
		cost, err := l.PlanRound()
		l.LogRetry("cannot commit the planned moves; will retry", err)
		if !l.Mover.Rest(lifetime, cost) {
			return
		}
	}
}

// PlanRound runs one round of the Mover, if this server leads.
func (l *Leader) PlanRound() (cost time.Duration, err error) {
	l.Planning.Lock()
	defer l.Planning.Unlock()
	if term, leads := l.BeginTerm(); leads {
		return l.Mover.Round(l.config.Lifetime, term)
	}
	return 0, nil
}

// ReclaimRound records the time, and then purges what has expired or is in the way.
func (l *Leader) ReclaimRound(ctx context.Context, term uint64) {
	l.LogRetry("cannot record the time; retrying", l.KeepTime(ctx, false))
	l.LogRetry("cannot reclaim space; retrying", l.Reclaimer.Round(ctx, term))
}

// IntegrityRound starts the scrubs that are due, and drains a disk that keeps corrupting data.
func (l *Leader) IntegrityRound(ctx context.Context, term uint64) {
	l.LogRetry("cannot schedule a scrub; will retry", l.Scrubs.Round(ctx, term))
	l.LogRetry("cannot drain a disk that corrupts data; will retry", l.Corruption.Round(ctx))
}

func (l *Leader) recordOutages(ctx context.Context, changes []*metapb.RecordOutage) {
	for _, c := range changes {
		if _, err := l.Propose(ctx, &metapb.Command{Kind: &metapb.Command_RecordOutage{RecordOutage: c}}); err != nil {
			l.Log.Debug("outage not recorded", "node", c.GetOutage().GetNode(), "err", err)
			return // the next round tries again
		}
	}
}

// AbdicateIfUnreachable gives up leadership if no other server reaches this one.
func (l *Leader) AbdicateIfUnreachable(ctx context.Context, term uint64) {
	if l.Nodes.AllSilent(term) {
		l.config.Consensus.Abdicate(ctx, "no heartbeat of another server reaches this one: check its firewall and its metadata port")
	}
}
