// Package barrier makes the primaries of a group snapshot's sources pause their writes together.
// raft/metadata/GROUPS.md has the protocol. The package starts no goroutine and reads no clock, so
// the simulator runs it too.
package barrier

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	readyTimeout  = time.Second     // a waiting primary takes no other snapshot
	pausedTimeout = 8 * time.Second // the longest pause of a primary
)

// Answer receives the result of a call, exactly once. It must not block or call the Table.
type Answer func(*metapb.MeetGroupResponse, error)

// Table matches the MeetGroup calls that one server receives. It is safe for concurrent use.
type Table struct {
	mu       sync.Mutex
	last     uint64              // the newest attempt id
	ready    map[string]*call    // by source id
	attempts map[string]*attempt // those that wait for pauses, by source id
}

type call struct {
	*metapb.MeetGroupRequest
	answer Answer
}

type attempt struct {
	id      uint64
	sources []string
	paused  map[string]*call // by source id
}

// New returns a table whose attempt ids follow first. No other table may use the same ids.
func New(first uint64) *Table {
	return &Table{last: first, ready: map[string]*call{}, attempts: map[string]*attempt{}}
}

// Meet registers a call, which is answered when the other sources have made theirs. The caller must
// call leave after the timeout at the latest; it answers a call that still waits.
func (t *Table) Meet(v *metadata.View, in *metapb.MeetGroupRequest, answer Answer) (timeout time.Duration, leave func(*metadata.View)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := &call{in, answer}
	timeout = pausedTimeout
	if in.GetAttempt() == 0 {
		timeout = readyTimeout
		t.arrive(v, c)
	} else {
		t.pause(c)
	}
	return timeout, func(v *metadata.View) { t.leave(v, c) }
}

// Outdated returns ErrStale if the caller of a ready step must read its map again.
func Outdated(v *metadata.View, in *metapb.MeetGroupRequest) error {
	if in.GetAttempt() != 0 {
		return nil
	}
	source, id, _ := query.VolumeByID(v, in.GetVolumeId())
	gone := func(clone string) bool { return !slices.Contains(source.GetPendingClones(), clone) }
	if source == nil || v.Grant(id).GetGeneration() != in.GetGeneration() || slices.ContainsFunc(in.GetCloneIds(), gone) {
		return fmt.Errorf("%w: the primary or the pending snapshots of volume %.40s have changed", block.ErrStale, in.GetVolumeId())
	}
	return nil
}

// arrive records that a source is ready, and starts its oldest group whose sources all are.
func (t *Table) arrive(v *metadata.View, c *call) {
	if err := Outdated(v, c.MeetGroupRequest); err != nil {
		c.answer(nil, err)
		return
	}
	if earlier := t.ready[c.VolumeId]; earlier != nil {
		earlier.answer(&metapb.MeetGroupResponse{}, nil)
	}
	if a := t.attempts[c.VolumeId]; a != nil { // it will not pause, so the others need not wait
		t.fail(a, "did not pause its writes", v)
	}
	t.ready[c.VolumeId] = c
	for _, clone := range c.CloneIds {
		group := v.Volume(query.ID(clone)).GetSource().GetGroup()
		members := slices.DeleteFunc(v.Group(group.GetName()), func(m *metapb.Volume) bool {
			return v.Grant(query.ID(m.Source.VolumeId)).GetNode() == ""
		})
		if len(members) > 0 && !slices.ContainsFunc(members, t.absent) {
			t.start(members)
			return
		}
	}
}

// absent reports whether the source of a member is not ready to take it.
func (t *Table) absent(member *metapb.Volume) bool {
	c := t.ready[member.Source.VolumeId]
	return c == nil || !slices.Contains(c.CloneIds, member.Id)
}

func (t *Table) start(members []*metapb.Volume) {
	t.last = max(t.last+1, 1) // 0 means none
	a := &attempt{id: t.last, paused: map[string]*call{}}
	for _, m := range members {
		source := m.Source.VolumeId
		a.sources, t.attempts[source] = append(a.sources, source), a
		t.ready[source].answer(&metapb.MeetGroupResponse{Attempt: a.id, CloneId: m.Id}, nil)
		delete(t.ready, source)
	}
}

// pause records that a source has paused, and releases all sources if it is the last.
func (t *Table) pause(c *call) {
	a := t.attempts[c.VolumeId]
	if a == nil || a.id != c.Attempt {
		c.answer(nil, fmt.Errorf("%w: another volume of the group gave up this attempt, or the metadata leader changed", block.ErrPrecondition))
		return
	}
	if earlier := a.paused[c.VolumeId]; earlier != nil {
		earlier.answer(nil, fmt.Errorf("%w: the call was repeated", block.ErrPrecondition))
	}
	if a.paused[c.VolumeId] = c; len(a.paused) == len(a.sources) {
		t.end(a, &metapb.MeetGroupResponse{Attempt: a.id}, nil)
	}
}

func (t *Table) leave(v *metadata.View, c *call) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if a := t.attempts[c.VolumeId]; a != nil && a.paused[c.VolumeId] == c {
		t.fail(a, "did not pause its writes in time", v)
	} else if t.ready[c.VolumeId] == c {
		delete(t.ready, c.VolumeId)
		c.answer(&metapb.MeetGroupResponse{}, Outdated(v, c.MeetGroupRequest))
	}
}

// fail ends an attempt with an error about a source that has not paused.
func (t *Table) fail(a *attempt, what string, v *metadata.View) {
	missing := a.sources[slices.IndexFunc(a.sources, func(source string) bool { return a.paused[source] == nil })]
	t.end(a, nil, fmt.Errorf("%w: the primary of volume %q %s", block.ErrPrecondition, v.Volume(query.ID(missing)).GetName(), what))
}

func (t *Table) end(a *attempt, r *metapb.MeetGroupResponse, err error) {
	for _, source := range a.sources {
		delete(t.attempts, source)
		if c := a.paused[source]; c != nil {
			c.answer(r, err)
		}
	}
}
