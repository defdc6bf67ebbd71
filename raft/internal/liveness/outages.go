package liveness

import (
	"time"

	"golang.org/x/time/rate"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// OutagesEvery is short, so that NodeDown appears near the start of the events that it causes.
	OutagesEvery = 100 * time.Millisecond
	// A node is flapping once it has used up promptReturns, of which it regains one per
	// promptReturnEvery. Its outage then ends only when it has stayed up for steadyAfter.
	promptReturns     = 5
	promptReturnEvery = 10 * time.Minute
	steadyAfter       = time.Minute
)

// OutageRecorder compares the verdicts of a Tracker with the outages in the event history. It is
// not safe for concurrent use.
type OutageRecorder struct {
	Nodes *Tracker

	term      uint64
	lastRound time.Time
	resumed   time.Time // when this leader last continued after a stall
	returns   map[string]*returnHistory
}

// returnHistory is what the recorder remembers of one node's returns from being down.
type returnHistory struct {
	prompt   *rate.Limiter
	upSince  time.Time // zero unless the node is up and its outage is still open
	relapses uint32    // within the open outage
}

// Changes returns the commands that bring the recorded outages up to date.
func (r *OutageRecorder) Changes(v *metadata.View, term uint64) (list []*metapb.RecordOutage) {
	now, stall := r.Nodes.clock(), r.Nodes.downAfter/2
	if term != r.term {
		r.term, r.returns = term, map[string]*returnHistory{}
	}
	if now.Sub(r.lastRound) > stall {
		r.resumed = now
	}
	r.lastRound = now
	for _, n := range v.Nodes() {
		name := n.GetName()
		rec, known := r.Nodes.recordIn(term, name)
		up := r.Nodes.isUp(rec) || name == r.Nodes.self
		switch {
		case !known:
		case v.Outage(name) != nil:
			if c := r.end(name, up && rec.heard, now); c != nil {
				list = append(list, c)
			}
		case !up && (rec.silent || now.Sub(r.resumed) >= stall): // a leader that stalled has missed heartbeats itself
			if history := r.returns[name]; history != nil {
				history.upSince, history.relapses = time.Time{}, 0
			}
			list = append(list, &metapb.RecordOutage{Outage: &metapb.Outage{Node: name, Since: rec.seen.UnixNano(), Earlier: !rec.heard}})
		}
	}
	return list
}

// end returns the command that ends a node's outage, or nil if it is too early.
func (r *OutageRecorder) end(node string, up bool, now time.Time) *metapb.RecordOutage {
	history := r.returns[node]
	if history == nil {
		history = &returnHistory{prompt: rate.NewLimiter(rate.Every(promptReturnEvery), promptReturns)}
		r.returns[node] = history
	}
	if !up {
		if !history.upSince.IsZero() {
			history.upSince = time.Time{}
			history.relapses++
		}
		return nil
	}
	if history.upSince.IsZero() {
		history.upSince = now
	}
	if now.Sub(history.upSince) < steadyAfter && !history.prompt.AllowN(now, 1) {
		return nil
	}
	return &metapb.RecordOutage{Outage: &metapb.Outage{Node: node}, Until: history.upSince.UnixNano(), Relapses: history.relapses}
}

// recordIn returns what the leader of a term has observed of a node. A node that is still
// registering is not known yet.
func (o *Observations) recordIn(term uint64, node string) (r nodeRecord, known bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	r, known = o.records[node]
	return r, known && o.term == term
}
