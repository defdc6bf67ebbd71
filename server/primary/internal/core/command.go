package core

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// command is the one that is sent and whose outcome is not known.
type command struct {
	cmd     Command
	version block.Version    // that it expects
	epoch   block.CacheEpoch // Takeover: the volume's, once it is applied
	doubt   bool             // the answer decided nothing: a map will
	after   uint64           // only a read with a higher number decides
}

// mapReads is the reading of the map: one at a time, numbered.
type mapReads struct {
	wanted    bool
	running   bool
	held      bool // the next one waits for a retry
	started   uint64
	confirmed uint64        // the last one that named this primary
	askedAt   time.Duration // of the last one
}

func (r *mapReads) want() { r.wanted = true }

// settleCommand sends the most urgent command that is due, or repeats the one
// in doubt: two with the same expected version cannot both succeed.
func (c *Core) settleCommand() {
	if c.cmd != nil || c.holdSend {
		return
	}
	cmd, epoch := c.due()
	if cmd == nil {
		return
	}
	c.cmd = &command{cmd: cmd, version: c.info.Version, epoch: epoch}
	c.send()
}

// due is the most urgent command, nil if there is none, and the cache epoch that it leads to.
func (c *Core) due() (Command, block.CacheEpoch) {
	epoch := c.info.CacheEpoch
	cut, alone := c.cutCommand()
	if alone {
		return cut, epoch
	}
	if c.opened {
		if l, ok := c.leaver(); ok {
			return l, epoch
		}
	}
	if c.takeoverDue() {
		t := c.takeover()
		if t.RaiseCacheEpoch {
			epoch++
		}
		return t, epoch
	}
	if !c.opened {
		return nil, 0
	}
	if a := c.revoked(); a != nil && c.fencedAll() {
		return ConfirmDetach{Attachment: a.id}, epoch
	}
	if c.births.phase == birthDurable {
		c.births.phase = birthProposed
		return c.commitBirths(), epoch
	}
	if j := c.joiner(); j != nil {
		return j, epoch
	}
	if c.grown() {
		return ConfirmSize{Size: c.wantedSize}, epoch
	}
	return cut, epoch
}

func (c *Core) send() {
	c.cmd.doubt = false
	if t, ok := c.cmd.cmd.(TakeCut); ok {
		t.Age = c.now + TickEvery - c.cutting.at
		c.cmd.cmd = t
	}
	c.act(Send{Fence: Fence{Volume: c.info.ID, Generation: c.generation, Version: c.cmd.version}, Command: c.cmd.cmd})
}

// Proposed answers Send.
func (c *Core) Proposed(v block.Version, err error) {
	if c.over != nil {
		return
	}
	switch {
	case err == nil:
		c.info.Version = max(c.info.Version, v)
		c.applied()
	case !errors.Is(err, block.ErrInvalid) && !errors.Is(err, block.ErrPrecondition) && !errors.Is(err, block.ErrTooLarge):
		c.cmd.doubt, c.cmd.after = true, c.reads.started
		c.reads.want()
	case c.mustKeep(), c.cutRefused(err):
	default:
		name := strings.TrimPrefix(fmt.Sprintf("%T", c.cmd.cmd), "core.")
		c.report("CommandRefused", block.DiskID{}, "the metadata service refused primary.%s: %v", name, err)
		c.holdSend = true
		c.refused(err)
	}
}

// MapRead answers ReadMap.
func (c *Core) MapRead(m Map, err error) {
	c.reads.running = false
	switch {
	case c.over != nil:
		return
	case errors.Is(err, block.ErrNotFound):
		c.end(fmt.Errorf("%w: the volume was deleted", block.ErrNotFound))
		return
	case err != nil:
		c.reads.wanted, c.reads.held = true, true
		return
	case m.Generation > c.generation:
		c.depose(fmt.Errorf("%w: generation %d was granted", block.ErrStale, m.Generation))
		return
	}
	c.confirm()
	if m.Volume.Version < c.info.Version { // read before what is known already
		c.reads.want()
		return
	}
	c.adopt(m)
	if k := c.cmd; k != nil && k.doubt && c.reads.started > k.after {
		c.decide(m)
	}
}

// adopt takes over what others decide: attachments, wanted size, policy.
// Placements, members and the cache epoch come from this core's own commands.
func (c *Core) adopt(m Map) {
	size, epoch := c.info.Size, c.info.CacheEpoch
	c.info = m.Volume
	c.info.Size, c.info.CacheEpoch = size, epoch
	c.wantedSize = max(c.wantedSize, m.Volume.WantedSize)
	c.adoptAttachments(m.Attachments)
	c.adoptLeaving(m.Members)
	c.cutting.wanted = m.Cuts
}

// adoptLeaving takes note of whose runs are to be moved to other disks.
func (c *Core) adoptLeaving(members []Membership) {
	c.moving.due = false
	for _, mb := range members {
		cp := c.copyOn(mb.Disk)
		cp.leaving, cp.leftover = mb.Leaving, mb.Leftover
		c.moving.due = c.moving.due || mb.Leaving && cp.runs > 0
	}
}

// decide settles a command in doubt. At a higher version than it expects it
// can never be applied any more, so what the map shows is what became of it.
// At that version it may still be under way: it is sent again.
func (c *Core) decide(m Map) {
	switch {
	case m.Volume.Version == c.cmd.version:
		if c.holdSend {
			c.reads.wanted, c.reads.held = true, true
			return
		}
		c.holdSend = true // at the pace of the retries
		c.send()
	case c.cmd.in(m):
		c.applied()
	default:
		c.superseded()
	}
}

// in reports whether the map shows the command's effect.
func (k *command) in(m Map) bool {
	switch cmd := k.cmd.(type) {
	case Takeover:
		if m.Volume.CacheEpoch != k.epoch || !m.Opened {
			return false
		}
		for _, mb := range cmd.Members {
			if !m.has(mb) {
				return false
			}
		}
		return true
	case CommitRuns:
		for _, r := range cmd.Runs {
			if !m.places(r) {
				return false
			}
		}
		return true
	case Leave:
		return !slices.ContainsFunc(m.Members, func(mb Membership) bool { return mb.Disk == cmd.Disk && mb.In })
	case Join:
		return m.has(cmd.Member) && !slices.ContainsFunc(m.Members, func(mb Membership) bool { return mb.Disk == cmd.Member.Disk && mb.Moved > 0 })
	case MoveRun:
		return m.places(cmd.Run)
	case TakeCut:
		return slices.ContainsFunc(m.Cuts, func(p PendingCut) bool { return p.Volume == cmd.Volume && p.Generation == cmd.Generation })
	case FinishCut:
		return !slices.ContainsFunc(m.Cuts, func(p PendingCut) bool { return p.Volume == cmd.Volume })
	case ConfirmSize:
		return m.Volume.Size >= cmd.Size
	case ConfirmDetach:
		return !slices.ContainsFunc(m.Attachments, func(a Attachment) bool { return a.ID == cmd.Attachment })
	}
	panic(fmt.Sprintf("primary: unknown command %T", k.cmd))
}

// has reports whether a disk has that standing; what is told beside it does not matter.
func (m *Map) has(mb Membership) bool {
	return slices.ContainsFunc(m.Members, func(x Membership) bool {
		return x.Disk == mb.Disk && x.In == mb.In && x.Incarnation == mb.Incarnation && x.Admitted == mb.Admitted && x.Chosen == mb.Chosen
	})
}

// places reports whether a run is committed on these disks.
func (m *Map) places(r Run) bool {
	i, ok := slices.BinarySearchFunc(m.Runs, r.Index, func(x Run, i block.RunIndex) int { return int(x.Index) - int(i) })
	return ok && slices.Equal(m.Runs[i].Disks, r.Disks)
}

// applied carries out what the command in c.cmd decided.
func (c *Core) applied() {
	k := c.cmd
	c.cmd, c.holdSend = nil, false
	switch cmd := k.cmd.(type) {
	case Takeover:
		c.takenOver(cmd, k.epoch)
	case CommitRuns:
		c.birthsCommitted(cmd)
	case Leave:
		c.left(cmd.Disk)
	case Join:
		c.joined(cmd.Member)
	case MoveRun:
		c.moved(cmd)
	case TakeCut:
		c.cutCommitted(cmd)
	case FinishCut:
		c.cutEnded(cmd)
	case ConfirmSize:
		c.info.Size = cmd.Size
		c.report("VolumeResized", block.DiskID{}, "%d bytes are served", cmd.Size)
	case ConfirmDetach:
		c.forget(cmd.Attachment)
	}
}

// superseded gives up a command that lost its version to another one. Whatever
// made it due makes its like due at the new version; births are durable already.
func (c *Core) superseded() {
	k := c.cmd
	c.cmd, c.holdSend = nil, false
	switch cmd := k.cmd.(type) {
	case CommitRuns:
		c.births.phase = birthDurable
	case Join:
		c.unpledge(c.copyOn(cmd.Member.Disk))
	case MoveRun:
		c.unpledge(c.moving.to)
	}
}

// refused gives up a command that the state machine will not have.
func (c *Core) refused(err error) {
	k := c.cmd
	c.cmd = nil
	switch cmd := k.cmd.(type) {
	case CommitRuns:
		c.birthsFailed(err)
	case Join:
		cp := c.copyOn(cmd.Member.Disk)
		if cp.isMember() { // what it has forgotten can be said at the next open
			cp.membership.Moved = 0
			return
		}
		c.lose(cp, err)
		c.unpledge(cp)
	case MoveRun:
		c.lose(c.moving.to, err)
		c.unpledge(c.moving.to)
	}
}
