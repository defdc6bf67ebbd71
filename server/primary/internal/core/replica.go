package core

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

type copyState uint8

const (
	copyAway     copyState = iota // not reached, or its open instance has ended
	copySealing                   // SealCopy is under way
	copySealed                    // at this generation; counts for nothing yet
	copyAdmitted                  // its incarnation is recorded; its first sync is missing
	copyJoining                   // out: takes every write, and is given what it lacks
	copyLive                      // serves
)

func (s copyState) String() string {
	return [...]string{"away", "sealing", "sealed", "admitted", "joining", "live"}[s]
}

// Copy is the volume on one disk, as its primary sees it. Member and Tag may be
// read while an operation or a call on the copy is under way, and only then
// without the driver's lock; what is not exported is the core's.
type Copy struct {
	Disk   block.DiskID
	Member Member // of the open instance that was last sealed; replaced only when nothing is under way
	Tag    any    // the driver's own, set before the first Sealed

	state    copyState
	sealed   block.Sealed  // what it said then; Lost stays of interest
	life     uint64        // rises whenever the copy goes away: what older lives answer proves nothing
	busy     int           // operations and calls not answered, of all lives; it is sealed again only at 0
	held     bool          // away, and the next attempt waits for a retry
	rest     time.Duration // away, and not sealed again before this Tick
	wanted   bool          // away and no member, but a birth is to go there
	missed   bool          // a run was committed here while the copy was being sealed
	near     bool          // reached without a network
	even     int           // in, and compared with the others by this evening's number; 0: not in this generation
	sealedAt int           // ticks, when the last seal began, or was answered
	queued   bool          // its seal waits for admission
	excused  int           // it is congested, and not late before this tick
	fenced   bool          // sealed in this generation: no older one can use it
	promise  time.Duration // until when it answers no seal of a newer one; 0: not promised
	askedAt  time.Duration // the promise that is asked for counts from then
	attempts int           // to join, in a row, that failed
	trouble  string        // why the last one did
	kept     bool          // in and away, and the metadata service did not let it go; until the next retry
	join     *join         // copyJoining, or about to be: how far it has come
	leftover bool          // the map wants runs that have moved away removed from its disk
	leaving  bool          // its runs are to be moved to other disks
	// Of a run that is moved to this disk, the new copy is a guest until it is whole: a copy of its own, that joins like any, through
	// the Member of its host, which goes on serving its runs.
	guest, host *Copy
	adopted     uint64           // guest: the life in which it became its host's
	heir        uint64           // and the host's life then
	unsettled   []block.RunIndex // were on the move from or to the disk: it has to be told which are its own
	since       uint64           // the epoch in which the last of them left it
	// pledged: out, but a command that takes it in may be under way. Until its outcome
	// is known nothing is acknowledged that the copy has not done.
	pledged bool
	// Its disk changed since the last sync began, which may have been before the end of the open instance.
	doubted bool
	toSync  int // how many syncs a cut waits for

	strandedFor int              // ticks for which it could neither serve nor be marked out
	lastServed  block.Generation // in which it was last admitted, before this one

	// As the metadata has it: recorded is set once a Takeover or CommitRuns names the disk.
	recorded   bool
	membership Membership
	runs       int // committed here

	size     int64             // bytes the image surely has
	problem  string            // why it is away; empty if nobody tried yet
	failed   block.Incarnation // of the life that ended by an I/O error: what it says later is never counted
	reported bool              // that it is away

	syncing  []*Op // wait for the sync that runs
	nextSync []*Op // wait for the next one

	// The calls under way; a second one of a kind waits for the first.
	sync, birth, grow, clear, ask, settle call
	asked                                 int64 // bytes: what SealCopy or GrowCopy asked for

	// What the last syncs and clearings of this life covered. A quiet sync is
	// one that began when no mutation was running; it covers every mutation so far.
	quiet      progress
	cleared    progress
	clearedAll bool // the last clearing was of both kinds
}

// call is one kind of call to a member. It was made in a life of the copy; an
// answer to another life is ignored.
type call struct {
	running bool
	life    uint64
	upto    block.Sequence // what it covers, if covers
	covers  bool
	ticks   int // how often the clock ticked meanwhile
}

// progress is how far something has come in the copy's present life.
type progress struct {
	upto  block.Sequence
	known bool
}

func (p progress) reached(s block.Sequence) bool { return p.known && p.upto == s }

// copyOn is the copy on a disk, made if it was never mentioned.
func (c *Core) copyOn(disk block.DiskID) *Copy {
	for _, cp := range c.copies {
		if cp.Disk == disk && cp.host == nil {
			return cp
		}
	}
	cp := &Copy{Disk: disk}
	c.copies = append(c.copies, cp)
	return cp
}

// State is the copy's state in the words of DESIGN.md, for traces.
func (cp *Copy) State() string { return cp.state.String() }

// Local reports whether the replica is on a disk of this server.
func (cp *Copy) Local() bool { return cp.near }

// IsSealed reports whether the core has accepted the replica's seal and has not yet admitted it.
func (cp *Copy) IsSealed() bool { return cp.state == copySealed }

// Host returns, for the target of a migration, the replica that serves the other runs of the same
// disk. For any other replica it returns nil.
func (cp *Copy) Host() *Copy { return cp.host }

func (cp *Copy) record(m Membership) { cp.recorded, cp.membership = true, m }

// isMember reports whether the metadata has the disk as one of the volume.
func (cp *Copy) isMember() bool { return cp.recorded && cp.membership.In }

// isComplete reports whether a copy serves all its runs: of one that lost extents others cannot take these.
func isComplete(cp *Copy) bool { return cp.state == copyLive && len(cp.sealed.Lost) == 0 }

// counts reports whether acknowledged data may be on the copy.
func (cp *Copy) counts() bool { return cp.isMember() && cp.runs > 0 }

// obeyed reports whether nothing is acknowledged without the copy.
func (cp *Copy) obeyed() bool { return cp.isMember() || cp.pledged }

// flushed reports whether a FLUSH has to reach the copy.
func (cp *Copy) flushed() bool { return cp.counts() || cp.pledged }

// syncable reports whether it can.
func (cp *Copy) syncable() bool { return cp.state == copyLive || cp.state == copyJoining }

// takes reports whether the copy gets a mutation of [off, end).
func (cp *Copy) takes(g block.Geometry, off, end int64) bool {
	return cp.state == copyJoining || cp.serves(g, off, end)
}

// tells reports whether [off, end) may be read from the copy: what a reader sees of
// a member that was not compared with the others could be undone.
func (cp *Copy) tells(g block.Geometry, off, end int64) bool {
	return cp.isMember() && cp.even > 0 && cp.serves(g, off, end)
}

// suspect reports whether the disk of a sealed copy was put back from the past: it was admitted in a generation that it does not know.
func (cp *Copy) suspect() bool { return cp.sealed.Generation < cp.membership.Admitted }

// serves reports whether the copy can take part in a request of [off, end).
func (cp *Copy) serves(g block.Geometry, off, end int64) bool {
	if cp.state != copyLive {
		return false
	}
	if len(cp.sealed.Lost) == 0 {
		return true
	}
	i, _ := slices.BinarySearch(cp.sealed.Lost, g.Extent(off))
	return i == len(cp.sealed.Lost) || cp.sealed.Lost[i] > g.Extent(end-1)
}

// settleCopies moves each copy on: seal what is away, sync what asks for it,
// grow what is short. Members come back even if no request waits for them, and
// so do those that are out.
func (c *Core) settleCopies() {
	for _, cp := range c.copies {
		switch cp.state {
		case copyAway:
			if cp.busy == 0 && !cp.held && c.now >= cp.rest && (cp.recorded || cp.wanted || cp.guest != nil && cp.guest == c.moving.to) {
				cp.state, cp.missed, cp.sealedAt = copySealing, false, c.ticks
				cp.busy++
				cp.asked = c.wantedSize
				c.act(SealCopy{Copy: cp, Volume: c.info, Chosen: cp.membership.Chosen, Seal: block.Seal{
					Generation: c.generation, Admitted: cp.membership.Admitted, Heir: c.heir, Size: cp.asked, Born: c.runs.born(cp), Moved: cp.membership.Moved,
					Renew: cp.recorded && !cp.obeyed() && c.elsewhere(cp, isComplete),
				}})
			}
		case copySealed:
			c.settleSealed(cp)
		case copyAdmitted:
			c.startSync(cp)
		case copyJoining:
			if len(cp.nextSync) > 0 {
				c.startSync(cp)
			}
			c.startGrow(cp)
			c.startSettle(cp)
		case copyLive:
			if len(cp.nextSync) > 0 || cp.doubted || cp.toSync > 0 {
				c.startSync(cp)
			}
			c.startGrow(cp)
			c.startSettle(cp)
		}
	}
}

// settleSealed admits a copy of which nothing has changed since it was admitted in this generation.
func (c *Core) settleSealed(cp *Copy) {
	m := &cp.membership
	switch {
	case c.isLeaving(cp), c.isJoining(cp), c.isMoving(cp): // first the outcome of that
	case cp.isMember() && m.Admitted == c.generation && m.Incarnation == cp.sealed.Incarnation:
		cp.state = copyAdmitted
		c.startSync(cp)
	case !cp.settled(): // Restore would end what explains what is left over
		c.startSettle(cp)
	case cp.recorded && !m.In:
		c.startJoin(cp)
	case c.opened && cp.isMember() && cp.suspect() && !c.elsewhere(cp, isComplete):
		c.fromThePast(cp)
	}
}

// admitting reports whether a member is between its seal and being live.
func (c *Core) admitting() bool {
	return slices.ContainsFunc(c.copies, func(cp *Copy) bool {
		return cp.isMember() && (cp.state == copySealed || cp.state == copyAdmitted)
	})
}

// Sealed answers SealCopy. member and s count only if err is nil.
func (c *Core) Sealed(cp *Copy, member Member, s block.Sealed, err error) {
	cp.busy--
	cp.state = copyAway
	switch {
	case errors.Is(err, block.ErrStale):
		c.depose(err)
	case c.over != nil:
		c.letGo(member)
	case err == nil && s.Incarnation == cp.failed:
		c.letGo(member)
		c.unreachable(cp, fmt.Errorf("%w: the open instance that failed still answers", block.ErrIO))
	case c.postponeGrowth(cp, err): // sealed again at once, at the present size
	case err != nil:
		c.unreachable(cp, err)
	case slices.ContainsFunc(s.Unsettled, func(r block.RunIndex) bool { return c.runs.at(r) < firstSet }):
		c.letGo(member)
		c.unreachable(cp, fmt.Errorf("%w: it has runs that the metadata service does not know, which must have been restored from an older backup", block.ErrPrecondition))
	case cp.missed: // by what it was not told of
		c.letGo(member)
	default:
		c.dropParked(cp)
		cp.state, cp.Member, cp.sealed, cp.sealedAt = copySealed, member, s, c.ticks
		_, far := member.(Poster)
		cp.near, cp.fenced, cp.promise = !far, true, 0
		cp.size, cp.problem, cp.unsettled, cp.since = cp.asked, "", s.Unsettled, 0
		cp.quiet, cp.cleared = progress{}, progress{}
		if cp.isMember() && len(s.Lost) > 0 {
			c.report("ExtentsLost", cp.Disk, "%d extents, the first is %d, have no good record on this disk; requests to them wait",
				len(s.Lost), s.Lost[0])
		}
	}
}

// unreachable leaves a copy away until the next retry.
func (c *Core) unreachable(cp *Copy, err error) {
	cp.held, cp.problem = true, err.Error()
	c.reportAway(cp)
}

// lose takes a copy out of service until it is sealed and admitted again.
// Whatever waits for its syncs is examined again, and finds itself blocked.
func (c *Core) lose(cp *Copy, err error) {
	if cp.state == copyAway {
		return
	}
	if cp.join != nil {
		c.joinFailed(cp, err)
	}
	if cp.guest != nil {
		c.lose(cp.guest, err)
	}
	cp.state, cp.join, cp.pledged, cp.promise = copyAway, nil, c.isJoining(cp), 0
	cp.life++
	if cp.host == nil { // a guest's is its host's
		c.letGo(cp.Member)
	}
	if errors.Is(err, block.ErrIO) { // ErrCorrupt is about a range
		cp.failed = cp.sealed.Incarnation
	}
	cp.problem = err.Error()
	c.reportAway(cp)
	c.examineSyncing(cp)
	if !cp.obeyed() { // nobody waits for it any more
		c.wake(opBlocked)
	}
}

// answerLost takes note of a call's error that is none of a range.
func (c *Core) answerLost(cp *Copy, err error) {
	if errors.Is(err, block.ErrStale) {
		c.depose(err)
		return
	}
	c.lose(cp, err)
}

// letGo ends a member that is not used any more, if it has anything to end.
func (c *Core) letGo(m Member) {
	if p, far := m.(Poster); far {
		c.act(HangUp{Member: p})
	}
}

func (c *Core) reportAway(cp *Copy) {
	if cp.reported || !cp.counts() {
		return
	}
	cp.reported = true
	c.report("VolumeBlocked", cp.Disk, "requests to %d runs wait for this disk: %s", cp.runs, cp.problem)
}

func (c *Core) live(cp *Copy) {
	cp.state = copyLive
	c.evening.due = c.evening.due || cp.even == 0
	if cp.reported {
		cp.reported = false
		c.report("VolumeResumed", cp.Disk, "the disk is back in service")
	}
	c.wake(opBlocked)
}

// answered ends a call and reports whether it succeeded and still counts. Any
// failure ends the copy's life, but for want of space: that passes, unless a
// sync says so, for then what was written is lost.
func (c *Core) answered(cp *Copy, k *call, what string, err error) bool {
	cp.busy--
	k.running = false
	switch {
	case errors.Is(err, block.ErrStale):
		c.depose(err)
	case k.life != cp.life || c.over != nil:
	case err == nil:
		return true
	case errors.Is(err, block.ErrNoSpace) && k != &cp.sync:
		cp.held = true
	case errors.Is(err, block.ErrNoSpace): // of a sync: what it should have kept is lost
		c.lose(cp, fmt.Errorf("%s: %w: %v", what, block.ErrIO, err))
	default:
		c.lose(cp, fmt.Errorf("%s: %w", what, err))
	}
	return false
}
