package core

import (
	"fmt"
	"math/bits"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// Core is one volume served under one grant, as a pure state machine: methods
// are events, Take brings what is to be done. Not safe for concurrent use. See
// DESIGN.md for its states and rules.
type Core struct {
	geometry   block.Geometry
	runShift   int
	generation block.Generation

	info        VolumeInfo     // Version: the newest known; CacheEpoch: the one served
	wantedSize  int64          // bytes, >= info.Size
	sequence    block.Sequence // of the newest mutation
	over        error          // not nil: serves no more, and why
	handover    handover       // for another server
	paused      bool           // requests wait for admission; see wakeup.go
	serving     bool           // the first takeover is done: sessions are answered
	opened      bool           // a takeover was committed in this generation
	attachments []*attachment  // in order of ID

	copies []*Copy // in order of first mention; never removed
	runs   runTable
	locks  rangeLock

	lists    [opStates]opList
	count    [opStates]int
	mutating int    // running mutations
	epoch    uint64 // of moves, from 1 on; see passed
	begun    [2]int // requests and mends under way, by whether their epoch is even or odd
	free     *Op    // list through next
	granted  []*Op  // scratch of release
	reorder  bool   // a repair may be queued behind a parked op

	births  births
	evening evening
	moving  move
	cutting cut
	cmd     *command // sent, outcome not yet known
	reads   mapReads

	heir    bool          // whoever had the grant before this one cannot live any more
	only    bool          // nobody reads by an older grant
	began   time.Duration // the grant was made before that
	clock   time.Duration // as Now told; unknown after the next Take
	vouched time.Duration // until when the metadata service vouches that nobody else has the grant
	timed   int           // requests not answered that may need the time

	ticks     int           // how many
	hung      bool          // as of the last one, a disk of this node does not do what it was asked for
	now       time.Duration // of the last Tick
	retryAt   time.Duration // when what is held up is tried again
	holdSend  bool          // commands wait for that
	lastWrite time.Duration // Tick at which a new mutation was last seen
	usedAt    time.Duration // last Tick with an attachment or background work
	tickSeq   block.Sequence
	idle      struct { // since when no request was answered
		requests int64
		since    time.Duration
	}
	short   shortage
	problem string // why births fail that somebody waits for

	requests int64 // answered
	copied   int64 // bytes, by mends
	torn     bool  // at the end something was left that some copies may have and others not
	out      Output
}

const (
	// TickEvery is the interval at which the driver calls Tick. Timeouts in ticks assume it.
	TickEvery = 200 * time.Millisecond
	// retryEvery is the pause before what failed for the moment is tried again.
	RetryEvery = 500 * time.Millisecond
	// quietBeforeClear is how long nothing was written before marks are cleared.
	quietBeforeClear = 30 * time.Second
	// quietBeforeTrim is how long nothing was asked before memory is given back.
	quietBeforeTrim = 10 * time.Second
)

// Output is what a Core wants done. Start and Actions are in order of
// decision, Done in order of completion.
type Output struct {
	Start   []*Op            // requests to run
	Done    []*block.Request // requests to complete, Err is set
	Actions []Action
}

// NewCore is the core of a grant: m is the map that came with it, now the time, as Tick
// tells it, and before the map that was read before the grant was asked for.
func New(g block.Geometry, m Map, now time.Duration, before Map) *Core {
	heir := m.inherits(before)
	c := &Core{
		geometry: g, runShift: bits.TrailingZeros64(uint64(g.RunSize())), generation: m.Generation,
		info: m.Volume, wantedSize: max(m.Volume.WantedSize, m.Volume.Size),
		heir: heir, only: m.Generation == 1 || heir && before.Orderly, began: now, clock: unknown, now: now, lastWrite: now, usedAt: now, epoch: 1,
	}
	for _, mb := range m.Members {
		cp := c.copyOn(mb.Disk)
		cp.record(mb)
		cp.lastServed = mb.Admitted
	}
	for _, r := range m.Runs {
		c.commitRun(r)
	}
	c.adoptAttachments(m.Attachments)
	c.adoptLeaving(m.Members)
	c.cutting.wanted = m.Cuts
	return c
}

// Take settles what the events since the last Take led to and exchanges o's
// emptied slices for what is to be done.
func (c *Core) Take(o *Output) {
	c.settle()
	c.clock = unknown
	clear(o.Start)
	clear(o.Done)
	clear(o.Actions)
	*o, c.out = c.out, Output{o.Start[:0], o.Done[:0], o.Actions[:0]}
}

// settle goes on with everything that an event may have let go.
func (c *Core) settle() {
	for again := true; again; again = c.lists[opReady].head != nil {
		c.examineReady()
		if c.over != nil {
			return
		}
		c.settleCopies()
		c.settleEvening()
		c.settleJoins()
		c.settleMove()
		c.settleCut()
		c.settleLock()
	}
	c.settleBirths()
	c.settleSpace()
	c.settleSessions()
	c.settleCommand()
	if c.reads.wanted && !c.reads.running && !c.reads.held {
		c.reads.running, c.reads.wanted = true, false
		c.reads.started++
		c.reads.askedAt = c.asked()
		c.act(ReadMap{})
	}
}

func (c *Core) examineReady() {
	for ready := &c.lists[opReady]; ready.head != nil; {
		op := ready.head
		switch {
		case op.lock.held && op.lock.blockers > 0: // a repair overtook it while it was parked
			c.move(op, opQueued)
		case op.mend != nil && c.over != nil: // left to the next primary
			c.torn = true
			c.mended(op)
		case c.cutting.holds() && (op.mend != nil || op.Req.Op.Mutates()) && c.over == nil:
			c.move(op, opBlocked)
		case op.mend != nil:
			c.examineMend(op)
		case c.handover == holdsBack && op.conn.state == connOpen:
			c.move(op, opBlocked)
		case c.over != nil || op.conn.state == connClosed:
			c.finish(op, c.refusal())
		case c.paused:
			c.move(op, opBlocked)
		default:
			c.examine(op)
		}
	}
}

// wake lets every op of a state be examined again, in the order in which they came to wait.
func (c *Core) wake(s opState) {
	for op := c.lists[s].head; op != nil; op = c.lists[s].head {
		c.move(op, opReady)
	}
}

// Tick tells the time, as Now does. Every retry and the clearing of marks hang on
// it; several times a second is enough.
func (c *Core) Tick(now time.Duration) {
	c.now, c.clock = now, now
	c.ticks++
	c.trim()      // before anything is put out, which it would give back as well
	c.leaveLate() // also at the end: what runs is waited for
	if c.over != nil {
		return
	}
	c.countStranded()
	if c.tickSeq != c.sequence {
		c.tickSeq, c.lastWrite = c.sequence, now
	}
	if now >= c.retryAt {
		c.retryAt = now + RetryEvery
		c.holdSend, c.reads.held, c.births.held = false, false, false
		for _, cp := range c.copies {
			cp.held, cp.kept = false, false
		}
		c.wake(opSpace)
	}
	if now-c.lastWrite >= quietBeforeClear {
		c.clearMarks()
	}
}

// trim gives back what a burst left, once nothing was asked for a while, so
// that an idle volume is small.
func (c *Core) trim() {
	if c.requests != c.idle.requests || c.locks.entries > 0 {
		c.idle.requests, c.idle.since = c.requests, c.now
		return
	}
	if c.free != nil && c.now-c.idle.since >= quietBeforeTrim {
		c.free, c.granted, c.out = nil, nil, Output{}
		c.locks = rangeLock{}
	}
}

// Changed says that the map may have changed.
func (c *Core) Changed() { c.reads.want() }

// Learn takes a map that somebody read for another reason.
func (c *Core) Learn(m Map) {
	switch {
	case c.over != nil:
	case m.Generation > c.generation:
		c.depose(fmt.Errorf("%w: generation %d was granted", block.ErrStale, m.Generation))
	case m.Generation == c.generation && m.Volume.Version >= c.info.Version:
		c.adopt(m)
	}
}

// DiskChanged says that a disk failed or may be there again. A copy that is in
// service is synced: if its open instance has ended, that says so.
func (c *Core) DiskChanged(disk block.DiskID) {
	for _, cp := range c.copies {
		if cp.Disk == disk {
			cp.held, cp.doubted = false, true
		}
	}
	c.births.held = false
}

// LinkLost says that a copy's connection is over, although nobody asked it for anything.
func (c *Core) LinkLost(cp *Copy, err error) {
	if c.over == nil && (cp.state == copyLive || cp.state == copyJoining) {
		c.lose(cp, err)
	}
}

// equal reports whether all members have the same, but for what is in flight.
func (c *Core) ReplicasEqual() bool {
	return c.evening.over() && c.locks.entries == c.untouched() && !c.torn
}

// Stop ends the core in an orderly way: nothing new is started, connections
// are closed; what runs finishes and is answered. Running says when that is.
func (c *Core) Stop() {
	if c.handover == notBegun {
		c.end(ErrStopping)
	} else {
		c.end(ErrHandedOver)
	}
}

// Generation is that of the grant; it never changes and may be read at any time.
func (c *Core) Generation() block.Generation { return c.generation }

// Running is how many requests are in flight, or wait for a sync.
func (c *Core) Running() int { return c.count[opRunning] + c.count[opSyncing] }

// Copies returns all replicas, in order of first mention. The caller must not modify the slice.
func (c *Core) Copies() []*Copy { return c.copies }

// Over is why the core serves no more, or nil.
func (c *Core) Over() error { return c.over }

func (c *Core) act(a Action) { c.out.Actions = append(c.out.Actions, a) }

func (c *Core) report(kind string, disk block.DiskID, format string, args ...any) {
	c.act(Report{Event{Type: kind, Volume: c.info.ID, Disk: disk, Message: fmt.Sprintf(format, args...)}})
}

// depose ends a core whose generation is over: somebody else may be serving.
// Its clients are let go at once, so that they send again elsewhere.
func (c *Core) depose(cause error) {
	if c.over == nil {
		c.report("PrimaryDeposed", block.DiskID{}, "generation %d is over: %v", c.generation, cause)
	}
	c.end(fmt.Errorf("%w: the volume is served under a newer grant; connect again", block.ErrUnavailable))
}

// end closes everything that is not in flight. The first reason stays.
func (c *Core) end(reason error) {
	if c.over != nil {
		return
	}
	c.over = reason
	c.endPromises()
	c.leaveCut()
	for _, cp := range c.copies {
		c.examineSyncing(cp) // no sync is counted any more
	}
	for _, a := range c.attachments {
		for _, cn := range slices.Clone(a.conns) {
			if c.handover == notBegun || cn.running > 0 { // the others follow the volume
				c.close(cn, reason)
			}
		}
	}
	if c.handover == notBegun { // else whoever hands over closes it
		c.act(Retire{Reason: reason})
	}
}

var ErrStopping = fmt.Errorf("%w: the server is stopping", block.ErrShutdown)
