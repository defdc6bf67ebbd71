package core

import (
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	scrubReportEvery = 2 * time.Second
	// scrubStoreEvery is the distance in bytes at which a scrub makes the checksums it adds durable.
	scrubStoreEvery = 64 << 20
	// PatrolEvery is the interval at which the busy regions of an only replica are checked.
	PatrolEvery = time.Hour
)

// ReportScrub calls Metadata.ReportScrub. The result goes to ScrubReported.
type ReportScrub struct{ Scrub Scrub }

// ListStale calls Handle.Stale. The result goes to StaleListed.
type ListStale struct{ Replica *Replica }

func (ReportScrub) action() {}
func (ListStale) action()   {}

// scrubbing is the state of the background checks: a scrub and a patrol, which take turns. A scrub's
// offset passes no data that was not verified.
type scrubbing struct {
	current    Scrub  // its ID is 0 if there is none
	safe       Scrub  // as far as no crash can undo it
	ended      uint64 // the ID of the last scrub whose end was recorded
	reconciled uint64 // the ID of the last scrub that repeated the reconciliation
	reported   int64  // the offset in the last report
	reporting  bool
	reportAt   time.Duration // earliest time of the next report
	survey     *survey       // of the extent group that the scrub has reached
	ahead      *survey       // of the next allocated extent group, so that it does not delay the steps

	patrol    []block.DirtyExtent // regions that are left
	patrolAt  time.Duration
	patrolled bool // the last step was the patrol's

	// uncertain has the regions whose checksums a crash has put in doubt. From uncertainAt on, they are
	// patrolled while nothing else is.
	uncertain   []block.DirtyExtent
	uncertainAt time.Duration

	steps     []*scrubStep // started and not yet counted, in order
	lookahead lookahead
}

// scrubStep collects the findings of one background check.
type scrubStep struct {
	scrub           uint64 // 0 for a patrol
	after           int64  // the offset that it continues from; only holes lie between that and off
	off, end        int64
	final           bool // no data follows in its extent group
	ended           bool
	stores          bool  // it makes added checksums durable
	compared        int64 // bytes of its range that were compared on all replicas
	checked         int64
	repaired        int64
	proven          int64
	lost, conflicts []block.Range
}

// adopt starts, resumes or cancels a scrub. Progress does not change the volume's version, so
// a map that ends the current scrub may be the older one, and is read again.
func (k *scrubbing) adopt(c *Core, s Scrub) {
	if s.ID <= k.ended {
		s = Scrub{}
	}
	if s.ID == k.current.ID {
		return
	}
	if k.current.ID != 0 {
		c.reads.want()
	}
	s.Damaged = slices.Clone(s.Damaged)
	k.current, k.reported, k.reportAt = s, s.Offset, c.clock.tick+scrubReportEvery
	k.survey, k.ahead = nil, nil
	k.markSafe()
}

func (k *scrubbing) markSafe() {
	k.safe = k.current
	k.safe.Damaged = slices.Clone(k.current.Damaged)
}

// loses notes that a replica which leaves service may forget the checksums that it has gained.
func (k *scrubbing) loses(c *Core, rep *Replica) {
	if k.current.ID != 0 && c.info.Unchecked && rep.holdsData() && (len(k.steps) > 0 || k.current.Offset != k.safe.Offset) {
		k.current.Partial = true
	}
}

// advance starts the next background check, and reports progress.
func (k *scrubbing) advance(c *Core) {
	if k.current.ID == 0 && len(k.patrol)+len(k.uncertain) == 0 {
		return
	}
	if len(k.steps) == 0 && k.mayCheck(c) {
		// A patrol does not wait for copying, because a rebuild is when a replica is alone.
		scrubs := k.current.ID != 0 && !k.current.Done && !c.copying()
		if k.patrolled = len(k.patrol) > 0 && (!k.patrolled || !scrubs); k.patrolled {
			k.patrol = k.patrolNext(c, k.patrol)
		} else if scrubs && !k.reconcileDiverged(c) {
			k.next(c)
		} else if k.current.ID == 0 && c.clock.tick >= k.uncertainAt && !c.copying() {
			k.uncertain = k.patrolNext(c, k.uncertain)
		}
	}
	k.stepAhead(c)
	if s := k.safe; k.current.ID != 0 && !k.reporting && c.clock.tick >= k.reportAt && (s.Done || s.Offset != k.reported) {
		k.reporting = true
		c.act(ReportScrub{Scrub: s})
	}
}

// reconcileDiverged repeats the reconciliation once per scrub if a repair was abandoned. Until then
// the replicas may differ, so they could not be compared. It reports whether it has started.
func (k *scrubbing) reconcileDiverged(c *Core) bool {
	if !c.diverged || k.reconciled == k.current.ID {
		return false
	}
	k.reconciled = k.current.ID
	c.reconciliation.repeat(c)
	return true
}

// mayCheck reports whether the replicas can be compared.
func (k *scrubbing) mayCheck(c *Core) bool {
	return c.serving && c.info.Checksums && c.handover == handoverNone && c.reconciliation.finished() &&
		!slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.seal.switching || rep.state == replicaLive && !rep.seal.checksums })
}

func (k *scrubbing) next(c *Core) {
	s := &k.current
	for s.Offset < c.info.Size {
		group := block.GroupIndex(s.Offset >> c.groups.shift)
		if c.groups.committed(group) == nil {
			_, s.Offset = c.groupRange(group)
			continue
		}
		if k.survey == nil || k.survey.group != group {
			k.reaches(c, group)
		}
		if k.survey.waits > 0 {
			return
		}
		var stop int64
		if s.Offset, stop = c.nextData(k.survey, s.Offset); s.Offset < stop {
			stores := c.info.Unchecked && (stop == c.info.Size || stop%min(scrubStoreEvery, c.geometry.GroupSize()) < RepairStep)
			k.startStep(c, &scrubStep{scrub: s.ID, after: s.Offset, stores: stores}, s.Offset, stop-s.Offset)
			return
		}
		if !c.info.Unchecked {
			k.markSafe()
		}
	}
	s.Done, k.reportAt = true, c.clock.tick
	c.damage.notBefore = 0 // the scrub's result repeats events, so they must not wait for their batch
	c.damage.report(c)
	k.markSafe()
}

// stepAhead adds steps behind those that run, up to the end of their extent group. A scrub that adds
// checksums gets none, because a step that stores them must follow all earlier ones.
func (k *scrubbing) stepAhead(c *Core) {
	if k.current.ID == 0 || k.survey == nil || len(k.patrol) > 0 || c.info.Unchecked || c.diverged {
		return
	}
	for len(k.steps) > 0 && len(k.steps) < k.lookahead.steps() && k.mayCheck(c) && !c.copying() {
		last := k.steps[len(k.steps)-1]
		if last.scrub != k.current.ID || last.final {
			return
		}
		off, stop := c.nextData(k.survey, last.end)
		if last.final = off == stop; !last.final {
			k.startStep(c, &scrubStep{scrub: last.scrub, after: last.end}, off, stop-off)
		}
	}
}

// copying reports whether a resync or migration is under way.
func (c *Core) copying() bool {
	return slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.resync != nil })
}

// reaches provides the surveys of an allocated extent group and of the next one.
func (k *scrubbing) reaches(c *Core, group block.GroupIndex) {
	if k.survey, k.ahead = k.ahead, nil; k.survey == nil || k.survey.group != group {
		k.survey = k.surveyGroup(c, group)
	}
	for group++; k.ahead == nil && int64(group) < c.geometry.ExtentGroups(c.info.Size); group++ {
		if c.groups.committed(group) != nil {
			k.ahead = k.surveyGroup(c, group)
		}
	}
}

// surveyGroup surveys an extent group. A scrub that adds checksums skips nothing, because holes need them
// too. Nor does one that lacks an in-sync replica: its checks wait for that.
func (k *scrubbing) surveyGroup(c *Core, group block.GroupIndex) *survey {
	set := c.groups.committed(group)
	if c.info.Unchecked || slices.ContainsFunc(set.replicas, func(rep *Replica) bool { return rep.inSync() && !isCurrent(rep) && !rep.stranded() }) {
		return c.startSurvey(group, nil, false)
	}
	of := set.current()
	k.current.Partial = k.current.Partial || len(of) < len(set.replicas)
	return c.startRelatedSurvey(group, Relation{Purpose: ForScrub, Sources: of, Scrub: k.current.ID}, false)
}

func (k *scrubbing) startStep(c *Core, t *scrubStep, off, length int64) {
	t.off, t.end = off, off+length
	k.steps = append(k.steps, t)
	m := scrubRepair(off, length, t)
	if t.scrub != 0 {
		m = m.following(k.survey)
	}
	c.startStep(m)
}

func (t *scrubStep) add(a Check, r *CheckResult, compared bool) {
	if compared {
		t.compared += a.Length
	}
	t.checked += r.Checked
	t.proven += r.Proven
	t.lost, t.conflicts = append(t.lost, r.Lost...), append(t.conflicts, r.Conflicts...)
	for _, f := range r.Findings {
		if f.Type == EventBlocksRepaired || f.Type == EventBlocksOutvoted {
			t.repaired += f.Blocks
		}
	}
}

// stepEnded counts finished steps in order, so that the scrub's offset passes no unverified data.
func (k *scrubbing) stepEnded(c *Core, m *repair) {
	for m.step.ended = true; len(k.steps) > 0 && k.steps[0].ended; k.steps = k.steps[1:] {
		k.countStep(c, k.steps[0])
	}
}

// countStep adds a finished step to its scrub, unless that was cancelled.
func (k *scrubbing) countStep(c *Core, t *scrubStep) {
	s := &k.current
	if t.scrub == 0 || t.scrub != s.ID || t.after != s.Offset {
		return
	}
	s.Offset = t.end
	s.Checked += t.checked
	s.Repaired += t.repaired
	s.Proven += t.proven
	s.Partial = s.Partial || t.compared < t.end-t.off
	s.Lost += s.addDamaged(t.lost)
	s.Conflicts += s.addDamaged(t.conflicts)
	if t.stores || !c.info.Unchecked {
		k.markSafe()
	}
}

// addDamaged lists ranges as far as there is room, and returns the number of their blocks.
func (s *Scrub) addDamaged(ranges []block.Range) (blocks int64) {
	for _, r := range ranges {
		blocks += r.Length / block.ChecksumBlock
		if n := len(s.Damaged); n > 0 && s.Damaged[n-1].Offset+s.Damaged[n-1].Length == r.Offset {
			s.Damaged[n-1].Length += r.Length
		} else if n < MaxDamagedRanges {
			s.Damaged = append(s.Damaged, r)
		}
	}
	return blocks
}

// ScrubReported takes the result of ReportScrub.
func (c *Core) ScrubReported(a ReportScrub, err error) {
	k := &c.scrub
	k.reporting = false
	switch {
	case a.Scrub.ID != k.current.ID:
	case err != nil:
		if k.reportAt = c.clock.tick + RetryEvery; errors.Is(err, block.ErrStale) || errors.Is(err, block.ErrNotFound) {
			c.reads.want()
		}
	case a.Scrub.Done:
		k.ended, k.current = a.Scrub.ID, Scrub{}
	default:
		if k.reported = a.Scrub.Offset; !k.current.Done {
			k.reportAt = c.clock.tick + scrubReportEvery
		}
	}
}
