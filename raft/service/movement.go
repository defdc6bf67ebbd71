package service

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// waitingFor is how long a write counts as waiting; its primary reports twice a second.
	waitingFor = 2 * time.Second
	// stallAttempts is how often a primary starts to copy to one target, without finishing an extent
	// group, until the planner looks for another. Time says nothing, because of the rate limit.
	stallAttempts = 3
	// stalledFor is how long the planner then avoids that target for the volume.
	stalledFor = time.Minute
)

// movement is what the leader has learnt about data movement in its term. It is not replicated, and
// safety does not depend on it.
type movement struct {
	clock   func() time.Time
	wakeups chan struct{} // holds at most one request for a round
	round   sync.Mutex    // held during a round

	mu        sync.Mutex
	term      uint64
	began     time.Time
	waiting   map[replicaID]waitingWrites
	attempts  map[replicaID]int       // by target, since it last received an extent group
	stalled   map[replicaID]time.Time // by target
	history   planner.History
	last      *plan // nil before the first round
	bytesDone int64 // since the plan was last empty
}

// replicaID names a volume's present or future replica on a disk.
type replicaID struct {
	volume block.VolumeID
	disk   string
}

type waitingWrites struct {
	runs        []uint32
	first, last time.Time // reports
}

func newMovement(clock func() time.Time) *movement {
	return &movement{
		clock: clock, began: clock(), wakeups: make(chan struct{}, 1),
		waiting: map[replicaID]waitingWrites{}, attempts: map[replicaID]int{}, stalled: map[replicaID]time.Time{},
	}
}

// begin forgets earlier terms.
func (m *movement) begin(term uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if term <= m.term {
		return
	}
	m.term, m.began, m.history, m.last, m.bytesDone = term, m.clock(), planner.History{}, nil, 0
	clear(m.waiting)
	clear(m.attempts)
	clear(m.stalled)
}

// wake asks for a round of planning soon.
func (m *movement) wake() {
	select {
	case m.wakeups <- struct{}{}:
	default:
	}
}

// writesWait records a primary's report of a full disk, and returns the time of the first.
func (m *movement) writesWait(w planner.Waiting) (since time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	id := replicaID{w.Volume, w.Disk}
	old, known := m.waiting[id]
	if !known {
		old.first = m.clock()
	}
	if !known || !slices.Equal(old.runs, w.Runs) {
		m.wake()
	}
	m.waiting[id] = waitingWrites{runs: w.Runs, first: old.first, last: m.clock()}
	return old.first
}

// attempted records that a primary starts to copy an extent group to a target.
func (m *movement) attempted(target replicaID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.attempts[target]++; m.attempts[target] >= stallAttempts {
		m.stalled[target] = m.clock()
		m.wake()
	}
}

// copied records that an extent group has reached a target.
func (m *movement) copied(target replicaID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.attempts, target)
	delete(m.stalled, target)
	if m.last == nil {
		return
	}
	for _, work := range m.last.Active {
		if work.Volume == target.volume {
			m.bytesDone += work.Bytes / int64(max(work.Runs, 1))
		}
	}
}

// observed returns the reports that have not expired, and the planner's history.
func (m *movement) observed() planner.Observed {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.clock()
	maps.DeleteFunc(m.waiting, func(_ replicaID, w waitingWrites) bool { return now.Sub(w.last) > waitingFor })
	maps.DeleteFunc(m.stalled, func(_ replicaID, at time.Time) bool { return now.Sub(at) > stalledFor })
	o := planner.Observed{Now: now.Sub(m.began), History: m.history}
	for id, w := range m.waiting {
		o.Waiting = append(o.Waiting, planner.Waiting{Volume: id.volume, Disk: id.disk, Runs: w.runs, At: w.last.Sub(m.began)})
	}
	for id := range m.stalled {
		o.Stalled = append(o.Stalled, planner.Stall{Volume: id.volume, Disk: id.disk})
	}
	return o
}

// publish stores the plan that a round of a term made from v.
func (m *movement) publish(term uint64, v *metadata.View, p *plan) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if term != m.term {
		return
	}
	if m.last = p; len(p.Active)+len(p.Queued) == 0 {
		m.bytesDone = 0
	}
	maps.DeleteFunc(m.attempts, func(id replicaID, _ int) bool { return v.Move(id.volume).GetToDisk() != id.disk })
}

// keepHistory stores the history of a round whose changes are committed.
func (m *movement) keepHistory(term uint64, h planner.History) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if term == m.term {
		m.history = h
	}
}

func (m *movement) lastPlan() *plan {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.last
}

func (m *movement) progress() (bytesDone int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.bytesDone
}
