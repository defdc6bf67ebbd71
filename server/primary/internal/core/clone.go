package core

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// cut is how far another volume has come that is made of this one. There is one
// at a time. If it ends early it is begun anew, and shows a later moment.
type cut struct {
	wanted []PendingCut // all that are to be made, in this order
	phase  cutPhase
	next   PendingCut    // the one that is made, with the generation that it is to have
	parts  []part        // the copies that take part
	at     time.Duration // the Tick before they were cut
	as     block.Version // of this volume then
	left   int           // calls not answered
	err    error         // why this attempt is over, when these are

	since    int           // ticks, when it began to hold changes back
	rest     time.Duration // nothing begins before this Tick
	attempts int           // in a row, that failed
	trouble  string        // why the last one did
}

type cutPhase uint8

const (
	cutIdle      cutPhase = iota
	cutSyncing            // the members are synced
	cutHolding            // changes wait; those that run end
	cutTaking             // CutCopy is under way to all members, and changes wait still
	cutTaken              // TakeCut is to be committed, and nothing else before
	cutFinishing          // FinishCopy is under way to all
	cutFinished           // FinishCut is to be committed
)

// part is a copy in the life in which it was cut.
type part struct {
	copy   *Copy
	member Member
	life   uint64
}

const (
	cutTicks   = 5 // 1 s: how long changes wait at most, the first time
	longestCut = 3 // by how many doublings that rises with further attempts
	cutRest    = time.Second
	cutSyncs   = 2 // of each member before it: what is not written back yet is what the first changes after it wait for
)

// holds reports whether changes have to wait: what they belong to, before the cut or after it, must be the same on all copies.
func (k *cut) holds() bool { return (k.phase == cutHolding || k.phase == cutTaking) && k.err == nil }

func (k *cut) wants(volume block.VolumeID) bool {
	return slices.ContainsFunc(k.wanted, func(p PendingCut) bool { return p.Volume == volume })
}

// settleCut goes on with the cut, or begins the next.
func (c *Core) settleCut() {
	k := &c.cutting
	if k.phase != cutIdle && k.err == nil {
		if k.err = c.cutOver(); k.err != nil {
			c.wake(opBlocked)
		}
	}
	if k.err != nil {
		if k.phase == cutFinishing {
			c.leaveCut() // which ends the calls
		}
		if k.left == 0 {
			c.cutFailed()
		}
		return
	}
	switch k.phase {
	case cutIdle:
		if k.trouble != "" && !k.wants(k.next.Volume) {
			k.attempts, k.trouble = 0, ""
		}
		if len(k.wanted) > 0 && c.now >= k.rest && c.cmd == nil && c.serving && c.handover == notBegun && c.allLive() {
			k.next, k.phase = k.wanted[k.attempts%len(k.wanted)], cutSyncing // one that cannot be made holds up no other
			k.next.Generation++
			for _, cp := range c.copies {
				if cp.counts() {
					if cp.toSync = cutSyncs; cp.sync.running { // it began before
						cp.toSync++
					}
				}
			}
			c.settleCopies()
			c.settleCut()
		}
	case cutSyncing:
		if c.cmd == nil && !slices.ContainsFunc(c.copies, func(cp *Copy) bool { return cp.toSync > 0 && cp.counts() }) {
			k.phase, k.since = cutHolding, c.ticks
			c.settleCut()
		}
	case cutHolding:
		if c.mutating == 0 && c.cmd == nil {
			c.takeCut()
		}
	case cutFinishing:
		if k.left == 0 {
			k.phase = cutFinished
		}
	}
}

// allLive reports whether every copy that acknowledged data is on serves.
func (c *Core) allLive() bool {
	return !slices.ContainsFunc(c.copies, func(cp *Copy) bool { return cp.counts() && cp.state != copyLive })
}

// cutOver is why a cut that is under way cannot be ended any more, or nil.
func (c *Core) cutOver() error {
	k := &c.cutting
	gone := slices.IndexFunc(k.parts, func(p part) bool { return p.copy.life != p.life })
	switch {
	case !k.wants(k.next.Volume) && k.phase < cutFinished: // else it may be done
		return errNotWanted
	case c.handover != notBegun:
		return ErrHandedOver
	case k.phase < cutFinished && gone >= 0:
		return fmt.Errorf("%w: disk %s: %s", block.ErrUnavailable, k.parts[gone].copy.Disk, k.parts[gone].copy.problem)
	case k.phase == cutTaken && c.cmd == nil && c.info.Version != k.as: // what is copied with it, such as how far formatting is, may be newer than the data
		return errChanged
	case k.phase < cutTaking && !c.allLive():
		return fmt.Errorf("%w: a disk went away", block.ErrUnavailable)
	case k.holds() && c.ticks-k.since >= cutTicks<<min(k.attempts, longestCut):
		return fmt.Errorf("%w: the writes before it, or the disks, took too long", block.ErrUnavailable)
	}
	return nil
}

// What ends an attempt, and is no trouble.
var (
	errNotWanted = fmt.Errorf("%w: it was deleted", block.ErrNotFound)
	errChanged   = fmt.Errorf("%w: the volume was changed meanwhile", block.ErrStale)
)

// takeCut has every member begin a copy of the new volume. Nothing changes any of them now.
func (c *Core) takeCut() {
	k := &c.cutting
	k.phase, k.parts, k.at, k.as = cutTaking, k.parts[:0], c.now, c.info.Version
	for _, cp := range c.copies {
		if cp.counts() {
			k.parts = append(k.parts, part{cp, cp.Member, cp.life})
			c.act(CutCopy{Copy: cp, Member: cp.Member, Cut: block.Cut{
				Volume: k.next.Volume, Name: k.next.Name, Size: k.next.Size, Generation: k.next.Generation, Runs: c.runs.born(cp),
			}})
		}
	}
	if k.left = len(k.parts); k.left == 0 {
		c.cutTaken()
	}
}

// Cut answers CutCopy.
func (c *Core) Cut(a CutCopy, err error) {
	if k := &c.cutting; c.partDone(a.Copy, err) && k.left == 0 && k.err == nil {
		if k.err = c.cutOver(); k.err == nil {
			c.cutTaken()
		}
	}
}

// cutTaken lets changes go on: they are none of the new volume's.
func (c *Core) cutTaken() {
	c.cutting.phase = cutTaken
	c.wake(opBlocked)
}

// CopyFinished answers FinishCopy.
func (c *Core) CopyFinished(a FinishCopy, err error) { c.partDone(a.Copy, err) }

// partDone takes note of a copy's answer, and reports whether it matters.
func (c *Core) partDone(cp *Copy, err error) bool {
	k := &c.cutting
	k.left--
	switch {
	case c.over != nil:
		return false
	case errors.Is(err, block.ErrStale) && k.phase == cutTaking:
		c.depose(err)
		return false
	case err != nil && k.err == nil:
		k.err = fmt.Errorf("disk %s: %w", cp.Disk, err)
		cp.doubted = true // perhaps its open instance has ended
		c.wake(opBlocked) // whatever the others answer, and when
	}
	return true
}

// cutCommand is the command that the cut waits for, if it does. Until TakeCut has its
// outcome there is no other: runs and members have to be those that were cut.
func (c *Core) cutCommand() (cmd Command, alone bool) {
	k := &c.cutting
	switch k.phase {
	case cutTaken:
		return TakeCut{Volume: k.next.Volume, Generation: k.next.Generation}, true
	case cutFinished:
		return FinishCut{Volume: k.next.Volume}, false
	}
	return nil, k.holds()
}

// cutCommitted goes on after TakeCut: each member makes its new copy whole, while this volume is used.
func (c *Core) cutCommitted(cmd TakeCut) {
	k := &c.cutting
	k.wanted = slices.Clone(k.wanted)
	for i := range k.wanted {
		if k.wanted[i].Volume == cmd.Volume {
			k.wanted[i].Generation = cmd.Generation
		}
	}
	if k.phase != cutTaken { // it came too late for this attempt
		return
	}
	k.phase, k.left = cutFinishing, len(k.parts)
	for _, p := range k.parts {
		c.act(FinishCopy{Copy: p.copy, Member: p.member, Volume: k.next.Volume})
	}
}

// cutEnded is the end of a cut that was made.
func (c *Core) cutEnded(cmd FinishCut) {
	k := &c.cutting
	k.wanted = slices.DeleteFunc(slices.Clone(k.wanted), func(p PendingCut) bool { return p.Volume == cmd.Volume })
	if k.phase == cutFinished {
		k.phase, k.parts, k.attempts, k.trouble = cutIdle, nil, 0, ""
	}
}

// cutFailed gives an attempt up. This volume goes on as if there had been none.
func (c *Core) cutFailed() {
	k := &c.cutting
	c.leaveCut()
	switch {
	case errors.Is(k.err, errChanged):
	case errors.Is(k.err, errNotWanted):
		k.attempts, k.trouble = 0, ""
	default:
		if k.trouble = k.err.Error(); k.attempts == 0 {
			c.report("CutFailed", block.DiskID{}, "volume %q cannot be made of it: %s; it is tried again and again", k.next.Name, k.trouble)
		}
		k.rest = c.now + cutRest<<min(k.attempts, longestRest)
		k.attempts++
	}
	k.phase, k.err = cutIdle, nil
	c.wake(opBlocked)
}

// leaveCut lets the members forget the cut, so that changes cost what they did before.
func (c *Core) leaveCut() {
	k := &c.cutting
	for _, p := range k.parts {
		if p.copy.life == p.life {
			c.act(EndCut{Member: p.member, Volume: k.next.Volume})
		}
	}
	k.parts = nil
}

// cutRefused takes note of a refusal of what a cut had to be committed with: the new volume was deleted, most likely.
func (c *Core) cutRefused(err error) bool {
	switch c.cmd.cmd.(type) {
	case TakeCut, FinishCut:
		c.cmd = nil
		if c.cutting.phase != cutIdle {
			c.cutting.err = err
		}
		c.reads.want()
		return true
	}
	return false
}
