package core

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file fills a volume from a backup while clients use it. server/primary/RESTORES.md has the rules.

const (
	maxPiece = 4 << 20
	// With every edgesPerDoubling edges of the missing ranges, requests fetch units of twice the size.
	// Larger units close gaps, which bounds the list in the metadata.
	edgesPerDoubling = 8192
	maxDoublings     = 6
	// Beyond maxEdges, neither damage nor its replacement splits a piece.
	maxEdges = 1 << 16

	fetchRetryTicks  = 3
	progressTicks    = 5   // between two reports that no request waits for
	failureTicks     = 25  // for which a failure and its text last at least
	damageRetryTicks = 150 // an operator may have put the object back

	// backgroundYields is how long a background write lets later requests go first in its queue.
	backgroundYields = time.Second
)

// Fetch reads a range of the volume's backup. The result goes to Fetched.
type Fetch struct {
	block.Range
	Urgent bool // a request waits for it
	lane   *pieceLane
}

// ReportRestore calls Metadata.ReportRestore. The result goes to RestoreReported.
type ReportRestore struct {
	Filled  block.RangeSet
	Failure string // why the rest is delayed; empty if it is not
	Damaged bool   // the failure is damage to the backup
}

func (Fetch) action()         {}
func (ReportRestore) action() {}

var errNotRestored = fmt.Errorf("%w: the range is damaged in the backup that the volume is being restored from", block.ErrIO)

// restore is the state of a live restore. Its sets are empty if there is none.
type restore struct {
	missing     block.RangeSet // as the metadata is known to have it
	claimed     block.RangeSet // in pieces that are under way or unreported
	unreported  block.RangeSet // durable
	damaged     block.RangeSet // found since the last retry
	everDamaged block.RangeSet // found at any time
	failing     block.RangeSet // urgent pieces that have failed, and that requests still need
	failed      block.RangeSet // failing pieces that have had their turn in this round of retries
	began       bool
	due         bool // advance may have work

	conn Conn // owns the writes of pieces
	// Failing pieces have their own lane, because each can hold its turn for a long time.
	background, urgent, retries pieceLane
	cursor                      int64 // where the background continues

	outage, damage string // the latest causes of failures that have not ended
	damageAt       int64  // the offset that damage describes
	failedAt       int    // the tick of the last outage
	succeeded      bool   // a piece has, since then
	reporting      bool
	reportedAt     int    // a tick
	retryReportAt  int    // a tick
	reported       string // the failure that the metadata has
}

// pieceLane bounds the pieces of one kind that are under way.
type pieceLane struct {
	window, running int
	retryAt         int // the tick before which none starts, after a failure
}

func (l *pieceLane) open(c *Core) bool { return l.running < l.window && c.ticks >= l.retryAt }

// piece is the writes of one fetched range, or of a mutation that replaces damaged blocks.
type piece struct {
	Fetch
	fills   block.RangeSet
	pending int
	err     error
}

// adopt begins or ends the restore. In between only this core's reports change the set, and a map
// may be older than those.
func (r *restore) adopt(c *Core, missing block.RangeSet) {
	switch {
	case len(missing) > 0 && !r.began:
		r.missing, r.began, r.due = missing, true, true
	case len(missing) == 0 && c.Restoring():
		r.remove(r.missing)
	}
}

// Restoring reports whether the volume still lacks data of its backup.
func (c *Core) Restoring() bool { return len(c.restore.missing) > 0 }

// SetRestoreWindows says how many pieces may be under way for the background, and for waiting requests.
func (c *Core) SetRestoreWindows(background, urgent int) {
	r := &c.restore
	r.background.window, r.urgent.window, r.retries.window, r.due = background, urgent, urgent, true
}

func rangeOf(op *Op) block.Range { return block.Range{Offset: op.Req.Offset, Length: op.Req.Length} }

// delays reports whether a request must wait. Like the range lock, it keeps a request behind an earlier
// mutation of its range, which a client may have given up for lost.
func (r *restore) delays(c *Core, op *Op) bool {
	own := rangeOf(op)
	for earlier := c.lists[opRestoring].head; earlier != nil && earlier != op; earlier = earlier.next {
		if other := rangeOf(earlier); earlier.Req.Op.Mutates() && other.Offset < own.End() && own.Offset < other.End() {
			return true
		}
	}
	return r.missing.Overlaps(own)
}

// remove forgets ranges that are no longer missing.
func (r *restore) remove(filled block.RangeSet) {
	r.missing, r.claimed, r.due = r.missing.Without(filled), r.claimed.Without(filled), true
	r.unreported, r.damaged = r.unreported.Without(filled), r.damaged.Without(filled)
	if r.everDamaged = r.everDamaged.Without(filled); len(r.everDamaged) == 0 {
		r.damage = ""
	} else if filled.Skip(r.damageAt) != r.damageAt {
		r.damage, r.damageAt = fmt.Sprintf("the backup is damaged at offset %d", r.everDamaged[0]), r.everDamaged[0]
	}
}

func (r *restore) tick(c *Core) {
	if r.due = r.due || c.Restoring(); c.ticks%damageRetryTicks == 0 {
		r.damaged = nil
	}
	if c.ticks%fetchRetryTicks == 0 && r.retries.open(c) { // no failing piece still awaits its turn
		r.failing, r.failed = r.failing.Within(r.claimed).With(r.failed), nil
	}
	if r.succeeded && len(r.failing) == 0 && c.ticks >= r.failedAt+failureTicks {
		r.outage = ""
	}
}

// advance serves the waiting requests, starts the pieces of the background, and reports.
func (r *restore) advance(c *Core) {
	if !r.due || !c.serving || !c.Active() {
		return
	}
	r.due = false
	var next *Op
	for op := c.lists[opRestoring].head; op != nil; op = next {
		if next = op.next; !r.delays(c, op) {
			c.lock(op)
		} else if !r.meetDamage(c, op) && !r.claimed.Overlaps(rangeOf(op)) {
			r.fetchFor(c, op) // before a long trim takes all turns
		}
	}
	for op := c.lists[opRestoring].head; op != nil; {
		if !r.fetchFor(c, op) {
			op = op.next
		}
	}
	r.revisitDamage(c)
	for more := true; more; {
		more = r.fetch(c, r.cursor, c.info.Size, &r.background) || r.fetch(c, 0, r.cursor, &r.background)
	}
	r.report(c)
}

// revisitDamage fetches known damage again until some of it proves to remain. Otherwise the status
// would show a repaired backup as damaged until the background came by.
func (r *restore) revisitDamage(c *Core) {
	cursor := r.cursor
	for lost := range r.everDamaged.All() {
		if len(r.damaged) > 0 || r.outage != "" || !r.background.open(c) {
			break
		}
		for r.fetch(c, lost.Offset, lost.End(), &r.background) {
			r.cursor = cursor
		}
	}
}

// meetDamage fails a request that needs damaged blocks, and reports whether it has. A mutation that
// covers such blocks replaces them instead.
func (r *restore) meetDamage(c *Core, op *Op) (failed bool) {
	for lost := range r.damaged.In(rangeOf(op)) {
		splitsTooMany := len(r.missing)+len(r.unreported) > maxEdges && r.missing.Skip(lost.Offset-1) > lost.End()
		if !op.Req.Op.Mutates() || lost.Offset%block.LockGrain != 0 || lost.Length%block.LockGrain != 0 || splitsTooMany {
			c.finish(op, errNotRestored)
			return true
		}
		if !r.claimed.Overlaps(lost) && !r.failed.Overlaps(lost) && r.urgent.open(c) {
			r.replace(c, op.Req, lost)
		}
	}
	return false
}

// fetchFor is fetch for the units that a request touches. If a piece of those fails, the request gets only
// its own pieces, so that it does not wait for its neighbours.
func (r *restore) fetchFor(c *Core, op *Op) bool {
	touched := func(unit int64) block.Range {
		off := op.Req.Offset / unit * unit
		return block.Range{Offset: off, Length: (rangeOf(op).End()+unit-1)/unit*unit - off}
	}
	wanted := touched(c.pieceSize() << min(len(r.missing)/edgesPerDoubling, maxDoublings))
	if r.failing.Overlaps(wanted) {
		wanted = touched(c.pieceSize())
	}
	if r.failing.Overlaps(wanted) {
		return !r.failed.Overlaps(wanted) && r.fetch(c, wanted.Offset, wanted.End(), &r.retries)
	}
	return r.fetch(c, wanted.Offset, wanted.End(), &r.urgent)
}

func (c *Core) pieceSize() int64 { return min(maxPiece, c.geometry.ExtentSize) }

// fetch starts the first piece in [off, end) that is missing and not under way, and reports whether it has.
func (r *restore) fetch(c *Core, off, end int64, lane *pieceLane) bool {
	if !lane.open(c) {
		return false
	}
	for lack := range r.missing.In(block.Range{Offset: off, Length: end - off}) {
		at := lack.Offset
		for next := at - 1; next < at && at < lack.End(); {
			next, at = at, r.damaged.Skip(r.claimed.Skip(at))
		}
		if at < lack.End() {
			stop := min(at-at%c.pieceSize()+c.pieceSize(), r.missing[len(r.missing)-1])
			// Repeated requests for failing or damaged objects must not keep the background there.
			if lane == &r.background || lane == &r.urgent && r.everDamaged.Skip(at) == at {
				r.cursor = stop
			}
			a := Fetch{block.Range{Offset: at, Length: stop - at}, lane != &r.background, lane}
			r.claimed, lane.running = r.claimed.With(a.Set()), lane.running+1
			c.act(a)
			return true
		}
	}
	return false
}

// Fetched takes the result of Fetch.
func (c *Core) Fetched(a Fetch, got block.Piece, err error) {
	r, p := &c.restore, &piece{Fetch: a, pending: 1}
	if err == nil && c.Active() {
		if len(got.Damaged) > 0 && len(r.missing)+len(r.unreported) > maxEdges {
			got.Damaged, got.Written = got.Set(), nil
		}
		p.fills = got.Set().Without(got.Damaged)
		r.claimed = r.claimed.Without(got.Damaged).With(p.fills)
		if lost := got.Damaged.Within(r.missing); len(lost) > 0 { // a client may have replaced the others
			r.damaged, r.everDamaged = r.damaged.With(lost), r.everDamaged.With(lost)
			r.damage, r.damageAt = got.Damage.Error(), lost[0]
		}
		for part := range got.Written.Within(r.missing).All() {
			r.write(c, p, block.OpWrite, part, got.Data[part.Offset-a.Offset:][:part.Length])
		}
	}
	r.ended(c, p, err)
}

// replace fills damaged blocks with the data of a mutation that covers them.
func (r *restore) replace(c *Core, with *block.Request, lost block.Range) {
	p := &piece{Fetch: Fetch{lost, true, &r.urgent}, fills: lost.Set()}
	r.claimed, r.urgent.running = r.claimed.With(p.fills), r.urgent.running+1
	var data []byte
	if with.Op == block.OpWrite { // the request may be answered before the piece is written
		data = slices.Clone(with.Data[lost.Offset-with.Offset:][:lost.Length])
	}
	r.write(c, p, with.Op, lost, data)
}

func (r *restore) write(c *Core, p *piece, kind block.Op, at block.Range, data []byte) {
	op := c.newOp(&r.conn, &block.Request{Op: kind, FUA: true, Offset: at.Offset, Length: at.Length, Data: data, Slot: p})
	if op.charged, op.admitted = true, p.Urgent; !p.Urgent { // the rate limits are for clients
		op.submitted += backgroundYields
	}
	p.pending++
	c.lock(op)
}

// ended takes the result of a piece's fetch, or of one of its writes.
func (r *restore) ended(c *Core, p *piece, err error) {
	if p.err, p.pending = cmp.Or(p.err, err), p.pending-1; p.pending > 0 {
		return
	}
	p.lane.running, r.due = p.lane.running-1, true
	if !p.Urgent && (p.err != nil || len(p.fills) == 0) {
		p.lane.retryAt = c.ticks + fetchRetryTicks
	}
	if r.succeeded = p.err == nil; r.succeeded {
		r.unreported, r.failing = r.unreported.With(p.fills), r.failing.Without(p.Set())
		return
	}
	r.claimed = r.claimed.Without(p.fills.With(p.Set()))
	if r.outage, r.failedAt = p.err.Error(), c.ticks; p.Urgent {
		r.failing, r.failed = r.failing.With(p.Set()), r.failed.With(p.Set())
	}
}

func (r *restore) report(c *Core) {
	a := ReportRestore{Filled: r.unreported, Failure: cmp.Or(r.damage, r.outage), Damaged: r.damage != ""}
	if r.damage != "" && r.outage != "" {
		a.Failure = r.outage + "; " + r.damage
	}
	newFailure := a.Failure != r.reported && (r.reported == "" || c.ticks >= r.reportedAt+failureTicks)
	news := c.Restoring() && (len(a.Filled) > 0 || newFailure)
	awaited := c.count[opRestoring] > 0 || r.background.open(c)
	if news && !r.reporting && c.ticks >= r.retryReportAt && (awaited || c.ticks >= r.reportedAt+progressTicks) {
		r.reporting, r.reportedAt = true, c.ticks
		c.act(a)
	}
}

// RestoreReported takes the result of ReportRestore. A report with an unknown outcome is repeated.
func (c *Core) RestoreReported(a ReportRestore, err error) {
	r := &c.restore
	r.reporting, r.due = false, true
	if errors.Is(err, block.ErrStale) || errors.Is(err, block.ErrNotFound) {
		c.reads.want()
	}
	if err != nil {
		r.retryReportAt = c.ticks + fetchRetryTicks
		return
	}
	r.reported = a.Failure
	r.remove(a.Filled)
}
