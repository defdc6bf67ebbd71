// Package leader has what the Raft leader observes and decides by itself. A Leader owns one type for
// each loop, and runs their rounds while its server leads. Their state is not replicated, and safety
// does not depend on it. See DESIGN.md.
package leader

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/barrier"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Config is what a Leader needs of its server.
type Config struct {
	Consensus *consensus.Node
	View      func() *metadata.View                                           // as in Env
	Propose   func(context.Context, *metapb.Command) (metadata.Result, error) // as in Env
	Read      func(context.Context) (*metadata.View, error)                   // linearizable
	Clock     func() time.Time
	Log       *slog.Logger
	Lifetime  context.Context // ends when the server stops
	// Go runs a function with Lifetime, in a goroutine that the server waits for.
	Go func(func(context.Context))

	// The server's settings, as in service.Config.
	DownAfter, RebuildAfter, LocalityAfter, ScrubInterval time.Duration
	CorruptionLimit                                       int

	// Calls to the server of a node.
	ProcessAt  func(context.Context, *metapb.Node) (string, error)
	HandOver   func(context.Context, *metapb.Node, *metapb.HandOverRequest) error
	DiffImages func(context.Context, *metapb.Node, *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error)
	ListImages func(context.Context, *metapb.Node, *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error)

	// Steps that the metadata service carries out.
	Initialise func() error // creates the cluster, unless it exists
	RollBack   func(ctx context.Context, vol *metapb.Volume, reason string) error
	Revoke     func(context.Context, *metapb.Volume, *metapb.Attachment) error
	RemoveNode func(ctx context.Context, node string) error
	NewToken   func() []byte
}

// Leader owns the observers and the loops of one server. The handlers of calls share its units.
type Leader struct {
	Env

	// What it observes, besides Env.Nodes and Env.Space.
	Prober  *liveness.Prober
	Serving liveness.Serving
	Traffic liveness.Traffic

	// What it decides.
	Selector   *Selector
	Balancer   *Balancer
	Rebuilder  *Rebuilder
	Departures *Departures
	Mover      *Mover
	Growth     *Growth
	Pacer      Pacer
	Clones     *CloneCollector
	Flusher    *Flusher
	Barrier    *barrier.Table
	Checks     *SnapshotChecks
	Reclaimer  *Reclaimer
	Overwrites *Overwrites
	Exporters  *Exporters
	Scrubs     *ScrubScheduler
	Corruption *CorruptionMonitor
	Recovery   *Recovery

	Planning sync.Mutex // held during PlanRound

	config Config
}

// New returns a Leader whose loops do not run yet.
func New(c Config) *Leader {
	nodes := liveness.NewTracker(c.Consensus.Name(), c.DownAfter, c.Clock)
	env := Env{View: c.View, Propose: c.Propose, Nodes: nodes, Space: NewAccountant(nodes, c.Clock), Clock: c.Clock, Log: c.Log}
	l := &Leader{Env: env, config: c}
	l.Prober = &liveness.Prober{
		Nodes: nodes, View: c.View, ProcessAt: c.ProcessAt, LastRaftAnswer: c.Consensus.LastAnswer, Lifetime: c.Lifetime, Log: c.Log,
	}
	l.Selector = &Selector{Env: env, Serving: &l.Serving, Answers: l.Prober.AnswersSince}
	l.Balancer = &Balancer{Selector: l.Selector, Read: c.Read, HandOver: c.HandOver}
	l.Rebuilder = &Rebuilder{Selector: l.Selector, After: c.RebuildAfter}
	l.Departures = &Departures{Env: env, Rebuilds: c.RebuildAfter > 0, Remove: c.RemoveNode}
	l.Mover = NewMover(env)
	l.Mover.LocalityAfter = c.LocalityAfter
	l.Growth = &Growth{Env: env}
	l.Clones = &CloneCollector{Env: env}
	l.Flusher = &Flusher{Env: env}
	l.Barrier = barrier.New(rand.Uint64())
	l.Checks = &SnapshotChecks{Env: env, DiffImages: c.DiffImages, Go: c.Go}
	l.Reclaimer = &Reclaimer{Env: env, LastPlan: l.Mover.LastPlan}
	l.Overwrites = &Overwrites{Env: env, RollBack: c.RollBack}
	l.Exporters = &Exporters{Env: env, Revoke: c.Revoke, NewToken: c.NewToken, Go: c.Go}
	l.Scrubs = &ScrubScheduler{Env: env, Interval: c.ScrubInterval}
	l.Corruption = &CorruptionMonitor{Env: env, Limit: c.CorruptionLimit, OnDrain: l.Mover.Wake}
	l.Recovery = &Recovery{Env: env, ListImages: c.ListImages, Term: func() uint64 {
		state, _ := c.Consensus.Leadership()
		return state.Term
	}}
	return l
}

// BeginTerm starts failure detection and planning for the current term, if this server leads. It is
// idempotent, so readers call it too instead of waiting for the loop that follows elections.
func (l *Leader) BeginTerm() (term uint64, leads bool) {
	state, _ := l.config.Consensus.Leadership()
	if state.Leads {
		l.Nodes.BeginTerm(l.View(), state.Term)
		l.Mover.BeginTerm(state.Term)
	}
	return state.Term, state.Leads
}

// KeepTime commits a tick if one is due. The first waits until something can expire, which is so if
// the cluster has deleted volumes, or the caller is about to make something that expires.
func (l *Leader) KeepTime(ctx context.Context, expiring bool) error {
	v := l.View()
	clock := v.Settings().GetClock()
	needed := expiring || clock != nil
	for range v.Deleted() {
		needed = true
		break
	}
	if !needed || !clock.TickDue(l.Clock()) {
		return nil
	}
	tick := &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Tick_{Tick: &metapb.ScheduleCommand_Tick{}}}
	_, err := l.Propose(ctx, &metapb.Command{Kind: &metapb.Command_Schedule{Schedule: tick}})
	return err
}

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
