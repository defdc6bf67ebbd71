package core

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// Check repairs a range block by block; see server/primary/CHECKS.md. The result goes to Checked.
type Check struct {
	Op             *Op
	Offset, Length int64
	// Sequence numbers its writes. If it is 0, the check ends when it finds that it has to write.
	Sequence block.Sequence
	Sources  []*Replica // the replicas that vote, in order of preference
	Targets  []*Replica // the replicas to repair, which may be among the sources
	// Leaving is the replica that is about to be deleted, or nil. In a conflict, the target of a
	// migration takes its version, which would otherwise be lost.
	Leaving *Replica

	// How it judges the sources. Equal and Cautious exclude each other.
	Equal     bool // the sources should be identical
	Cautious  bool // it only replaces blocks that their replicas cannot serve
	Store     bool // it ends by making all verdicts so far durable
	Preferred bool // the first source's content must win if possible

	// Tentative, GiveUp and All require Resync, which excludes Cautious and Store.
	Resync    bool // the only target is not in sync, so it takes a block.Fill
	Tentative bool // there are more sources, so the check ends at a block that these cannot serve
	GiveUp    bool // a block that no source's device can read counts as lost
	Uncached  bool // read the devices instead of the page caches
	Fetches   bool // it expects to copy most of what it inspects
	All       bool // write the blocks that are equal too, which sets their dirty bits

	Turn block.DiskID // AskTurn.To, if it waited for its turn

	selected     []block.BlockSet // see Skipped
	selectedFrom int64
}

func (Check) action() {}

// CheckResult is the outcome of a Check.
type CheckResult struct {
	Err error
	Of  *Replica // the replica that caused Err
	// SourceFailed means that Err is a failed read of a block that Of was found to have.
	SourceFailed bool
	// Stopped means that a check without a Sequence has to write, or a Tentative one needs sources.
	Stopped bool

	Copied, Checked int64         // bytes, without zeros
	Lost, Conflicts []block.Range // in order
	Unreadable      bool          // a lost block is not condemned, because it may be readable later
	SourceDamaged   bool          // a source that is not a target needs a repair
	Proven          int64         // see Scrub
	Findings        []Finding
}

// Finding counts blocks for one of the events about damaged data.
type Finding struct {
	Type   string
	Disk   block.DiskID // zero if all replicas are concerned
	Blocks int64
	First  int64 // the offset of the first
}

// giveUpAfter is how often unreadable blocks fail the copy of an extent group before it leaves them out.
const giveUpAfter = 2

// verifies reports whether a replica was sealed with checksums.
func (rep *Replica) verifies() bool {
	return rep.seal.checksums || rep.host != nil && rep.host.seal.checksums
}

// suspect reports whether a crash has made some of a replica's checksums uncertain.
func (rep *Replica) suspect() bool { return rep.seal.checksums && rep.seal.Suspect }

// checksAlone reports whether a repair has work even if a stretch has only one replica.
func (m *repair) checksAlone(set *replicaSet) bool {
	return m.kind.verifies() || m.kind == kindReconcile && slices.ContainsFunc(set.replicas, (*Replica).suspect)
}

// checks reports whether a repair of a stretch is a Check instead of a RepairRange for each target.
func (c *Core) checks(m *repair, set *replicaSet) bool {
	if m.compares(set) || m.kind == kindResync && m.selected != nil {
		return true
	}
	if !slices.ContainsFunc(set.replicas, (*Replica).verifies) {
		return false
	}
	return !m.migrates() || m.phase == phaseThorough || c.info.Unchecked
}

// planCheck completes the Check of a stretch. It returns false if it has to wait for a replica.
func (c *Core) planCheck(a Check, set *replicaSet, from *Replica) (_ Check, ok bool) {
	m, end := a.Op.repair, a.Offset+a.Length
	// After a crash, a lost write can match an outdated checksum, and must not undo a good block.
	a.Preferred = from == m.from && (m.kind != kindReconcile || !from.suspect())
	a.Sources, a.Uncached = []*Replica{from}, m.kind == kindScrub || m.leaving != nil
	a.Equal = (m.kind.verifies() || m.kind == kindResync) && len(m.bad) == 0 && m.overtook != overtookPartial &&
		!c.diverged && c.reconciliation.finished()
	a.Cautious, a.Store = m.kind.verifies() && !a.Equal, m.kind == kindScrub && m.step.stores
	a.Turn, a.Leaving, a.selected, a.selectedFrom = m.turn, m.leaving, m.selected, m.selectedFrom
	if j := m.resyncing; j != nil {
		a.Fetches = j.host != nil || c.info.Snapshot || from.local
		a.Resync, a.GiveUp = true, j.verifies() && c.damage.unreadable[c.geometry.ExtentGroup(a.Offset)] >= giveUpAfter
		if j.host == nil && m.phase == phaseOptimistic && !c.info.Unchecked {
			a.Tentative = true
			return a, true
		}
		if slices.ContainsFunc(set.replicas, func(rep *Replica) bool {
			return rep.inSync() && !rep.serves(c.geometry, a.Offset, end) && !a.Op.skips(rep)
		}) {
			if m.phase == phaseThorough || c.info.Unchecked {
				return a, false
			}
			a.Tentative = true
		}
	}
	for {
		next := c.repairSource(set, a.Offset, end, slices.Concat(m.bad, a.Sources))
		if next == nil {
			return a, true
		}
		a.Sources = append(a.Sources, next)
	}
}

// Checked takes the result of Check.
func (c *Core) Checked(a Check, r CheckResult) {
	m := a.Op.repair
	c.actionEnded(slices.Concat(a.Sources, a.Targets)...)
	c.damage.note(c, r.Findings)
	switch {
	case r.Err != nil || c.over != nil:
	case r.Stopped:
		m.again, m.phase = true, phaseThorough
	default:
		c.checkEnded(a, &r)
	}
	// A check may write to any of its replicas, so the one that failed counts as the target.
	c.repairAnswered(a.Op, a.Sources[0], r.Of, r.Copied, r.Of, r.Err, r.SourceFailed)
}

// checkEnded applies what a complete check has found.
func (c *Core) checkEnded(a Check, r *CheckResult) {
	m := a.Op.repair
	if len(r.Lost) > 0 && m.err == nil {
		m.err = errUnreadable
	}
	if r.Unreadable && !a.Equal && !a.Resync && !m.kind.verifies() { // the replicas may differ there
		c.diverged = true
	}
	if r.Unreadable && a.Resync && !m.obsolete() {
		c.damage.noteUnreadable(c.geometry.ExtentGroup(a.Offset))
		c.lose(m.resyncing, errNoSource)
	}
	if a.Equal && r.intact() {
		m.noteIntact(a.Length, a.Sources...)
	}
	if r.SourceDamaged {
		c.repairSources(a)
	}
	if m.kind == kindDrop {
		m.verification.add(a, r)
	}
	if m.kind == kindScrub {
		set := c.groups.committed(block.GroupIndex(a.Offset >> c.groups.shift))
		m.step.add(a, r, a.Equal && len(a.Sources) == len(set.replicas))
	}
}

// repairAround repairs a range that a replica could not read, after its request was served by
// another. Damage seldom ends at a request's edge, so a check covers whole steps.
func (c *Core) repairAround(rep *Replica, off, length int64) {
	if !rep.verifies() {
		c.startRepair(badSectorsRepair(off, length, rep))
		return
	}
	start, end := off/RepairStep*RepairStep, min(c.info.Size, (off+length+RepairStep-1)/RepairStep*RepairStep)
	c.startRepair(damageRepair(start, end-start))
}

// mayCheckAndRetry reports whether a check could still help a request that has failed on all
// replicas. Each request gets at most one.
func (c *Core) mayCheckAndRetry(op *Op) bool {
	return !op.checked && slices.ContainsFunc(op.bad, (*Replica).verifies)
}

// checkAndRetry starts a check of a failed request's window, and queues the request behind it. The
// retry can succeed if the replicas lack different blocks, or only their checksums.
func (c *Core) checkAndRetry(op *Op) {
	op.checkDue, op.checked, op.bad = false, true, nil
	c.setState(op, opBlocked)
	c.startRepair(retryRepair(op.window))
	c.overtake()
	c.setState(op, opQueued)
}

var errSwitching = fmt.Errorf("%w: checksums are being switched on or off", block.ErrUnavailable)

// switchChecksums seals the next live replica again whose mode differs from the volume's.
func (c *Core) switchChecksums() {
	i := slices.IndexFunc(c.replicas, func(rep *Replica) bool { return rep.state == replicaLive && rep.seal.checksums != c.info.Checksums })
	if i < 0 || !c.serving || c.handover != handoverNone || c.cloning.phase != cloneIdle || c.commands.pending != nil ||
		c.allocation.phase != allocIdle || c.admitting() || slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.seal.switching }) {
		return
	}
	c.replicas[i].seal.switching = true
	c.lose(c.replicas[i], errSwitching)
}

// IsRangeError reports whether the error of a read concerns only its range, not the whole replica.
func IsRangeError(err error) bool {
	return errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrCorrupt)
}

// damageEvery is the shortest interval between two batches of events about damaged data.
const damageEvery = 5 * time.Second

// damage collects findings, so that a badly damaged disk does not flood the event history.
type damage struct {
	pending   []Finding
	notBefore time.Duration
	// unreadable counts, by extent group, the attempts to copy it that unreadable blocks have failed.
	unreadable map[block.GroupIndex]int
}

func (d *damage) noteUnreadable(group block.GroupIndex) {
	if d.unreadable == nil {
		d.unreadable = map[block.GroupIndex]int{}
	}
	d.unreadable[group]++
}

// AddFinding adds the blocks of f to a list that has one entry per type and disk.
func AddFinding(list []Finding, f Finding) []Finding {
	i := slices.IndexFunc(list, func(o Finding) bool { return o.Type == f.Type && o.Disk == f.Disk })
	if i < 0 {
		return append(list, f)
	}
	list[i].Blocks += f.Blocks
	return list
}

func (d *damage) note(c *Core, findings []Finding) {
	for _, f := range findings {
		d.pending = AddFinding(d.pending, f)
	}
	d.report(c)
}

// report publishes the pending findings if they are due, or the core has ended.
func (d *damage) report(c *Core) {
	if len(d.pending) == 0 || c.clock.tick < d.notBefore && c.over == nil {
		return
	}
	for _, f := range d.pending {
		blocks := text.Count(int(f.Blocks), "block")
		switch f.Type {
		case EventBlocksRepaired:
			c.report(f.Type, f.Disk, "repaired %s that disk %s had corrupted, the first at offset %d", blocks, f.Disk, f.First)
		case EventChecksumsRebuilt:
			c.report(f.Type, f.Disk, "rebuilt the checksums of %s after damage to head.sum on disk %s, the first at offset %d", blocks, f.Disk, f.First)
		case EventBlocksOutvoted:
			c.report(f.Type, f.Disk, "other replicas overruled disk %s in %s, the first at offset %d; its content was saved in minority.img first",
				f.Disk, blocks, f.First)
		case EventBlocksUnverified:
			c.report(f.Type, f.Disk, "accepted %s of disk %s that no checksum and no other replica confirms, the first at offset %d; "+
				"after a crash or a failed write, a recent write looks the same as damage", blocks, f.Disk, f.First)
		case EventBlocksLost:
			c.report(f.Type, f.Disk, "no replica has the content of %s, the first at offset %d; reading such a block fails until it is overwritten", blocks, f.First)
		case EventReplicasDisagree:
			c.report(f.Type, f.Disk, "the replicas differ without a majority in %s, the first at offset %d; none was overwritten", blocks, f.First)
		}
	}
	d.pending, d.notBefore = nil, c.clock.tick+damageEvery
}
