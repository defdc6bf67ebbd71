package core

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// command is a metadata command that was sent and whose outcome is not yet known.
type command struct {
	cmd          Command
	version      block.Version    // the version that it expects
	epoch        block.CacheEpoch // for a Takeover, the resulting cache epoch
	inconclusive bool             // the reply was inconclusive, so a map read must decide
	after        uint64           // only a read with a higher number decides
}

// mapReads tracks reads of the map. They are numbered, and one runs at a time.
type mapReads struct {
	wanted    bool
	running   bool
	deferred  bool // the next read waits for a retry
	started   uint64
	confirmed uint64        // the last read that named this primary
	askedAt   time.Duration // when the last read was sent
}

func (r *mapReads) want() { r.wanted = true }

// sendDueCommand sends the most urgent command that is due, unless another is pending.
func (c *Core) sendDueCommand() {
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

// due returns the most urgent command, or nil, and the cache epoch that results from it.
func (c *Core) due() (Command, block.CacheEpoch) {
	epoch := c.info.CacheEpoch
	clone, exclusive := c.cloneCommand()
	if exclusive {
		return clone, epoch
	}
	if c.opened {
		if l, ok := c.leaveCommand(); ok {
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
	if c.allocation.phase == allocDurable {
		c.allocation.phase = allocProposed
		return c.allocationCommand(), epoch
	}
	if j := c.joinCommand(); j != nil {
		return j, epoch
	}
	if c.writeThroughReady() {
		return ConfirmWriteThrough{}, epoch
	}
	if d, ok := c.dropCommand(); ok {
		return d, epoch
	}
	if c.grown() {
		return ConfirmSize{Size: c.wantedSize}, epoch
	}
	return clone, epoch
}

func (c *Core) send() {
	c.cmd.inconclusive = false
	if t, ok := c.cmd.cmd.(TakeCut); ok {
		t.Age = c.clock.tick + TickEvery - c.cloning.at
		c.cmd.cmd = t
	}
	c.act(Send{Fence: Fence{Volume: c.info.ID, Generation: c.generation, Version: c.cmd.version}, Command: c.cmd.cmd})
}

// Proposed takes the result of Send.
func (c *Core) Proposed(v block.Version, err error) {
	if c.over != nil {
		return
	}
	switch {
	case err == nil:
		c.info.Version = max(c.info.Version, v)
		c.applied()
	case !errors.Is(err, block.ErrInvalid) && !errors.Is(err, block.ErrPrecondition) && !errors.Is(err, block.ErrTooLarge):
		c.cmd.inconclusive, c.cmd.after = true, c.reads.started
		c.reads.want()
	case c.leaveRejected(), c.cloneRefused(err):
	default:
		name := strings.TrimPrefix(fmt.Sprintf("%T", c.cmd.cmd), "core.")
		c.report("CommandRefused", block.DiskID{}, "the metadata service rejected the %s command: %v", name, err)
		c.holdSend = true
		c.refused(err)
	}
}

// MapRead takes the result of ReadMap.
func (c *Core) MapRead(m Map, err error) {
	c.reads.running = false
	switch {
	case c.over != nil:
		return
	case errors.Is(err, block.ErrNotFound):
		c.end(fmt.Errorf("%w: the volume was deleted", block.ErrNotFound))
		return
	case err != nil:
		c.reads.wanted, c.reads.deferred = true, true
		return
	case m.Generation > c.generation:
		c.depose(fmt.Errorf("%w: generation %d was granted", block.ErrStale, m.Generation))
		return
	}
	c.confirmGrant()
	if m.Volume.Version < c.info.Version { // the map is older than the core's state
		c.reads.want()
		return
	}
	c.adopt(m)
	if k := c.cmd; k != nil && k.inconclusive && c.reads.started > k.after {
		c.decide(m)
	}
}

// adopt applies the parts of a map that other components decide, such as attachments, wanted size
// and policy. Placements, memberships and the cache epoch change only by this core's commands.
func (c *Core) adopt(m Map) {
	size, epoch := c.info.Size, c.info.CacheEpoch
	c.info = m.Volume
	c.info.Size, c.info.CacheEpoch = size, epoch
	c.layouts.relabel(c.info)
	c.wantedSize = max(c.wantedSize, m.Volume.WantedSize)
	c.throttle.setLimits(c.clock.latest, m.Volume.Limits)
	c.adoptAttachments(m.Attachments)
	c.adoptPlan(m)
	c.cloning.wanted = m.Cuts
	c.adoptScrub(m.Scrub)
	c.failRefused() // the on-full policy may have changed
}

// decide resolves a command in doubt. If the map's version is higher than expected, the command can
// no longer be applied, so the map shows its outcome. Otherwise it may still be in transit and is
// resent; two commands that expect the same version cannot both succeed.
func (c *Core) decide(m Map) {
	switch {
	case m.Volume.Version == c.cmd.version:
		if c.holdSend {
			c.reads.wanted, c.reads.deferred = true, true
			return
		}
		c.holdSend = true // at most one resend per retry interval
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
	case DropReplica: // it applies to all its runs or to none
		return !slices.Contains(m.disksOf(cmd.Runs[0]), cmd.Disk)
	case ConfirmWriteThrough:
		return m.Volume.WriteThrough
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

// has reports whether the map contains a membership, ignoring the fields about migration.
func (m *Map) has(mb Membership) bool {
	return slices.ContainsFunc(m.Members, func(x Membership) bool {
		return x.Disk == mb.Disk && x.In == mb.In && x.Incarnation == mb.Incarnation &&
			x.Admitted == mb.Admitted && x.Chosen == mb.Chosen
	})
}

// places reports whether a run is committed on these disks.
func (m *Map) places(r Run) bool { return slices.Equal(m.disksOf(r.Index), r.Disks) }

// disksOf returns the disks of a run, or nil if it is unallocated.
func (m *Map) disksOf(run block.RunIndex) []block.DiskID {
	i, ok := slices.BinarySearchFunc(m.Runs, run, func(x Run, i block.RunIndex) int { return int(x.Index) - int(i) })
	if !ok {
		return nil
	}
	return m.Runs[i].Disks
}

// applied updates the core after the pending command was committed.
func (c *Core) applied() {
	k := c.cmd
	c.cmd, c.holdSend = nil, false
	c.layouts.apply(k.cmd)
	switch cmd := k.cmd.(type) {
	case Takeover:
		c.takenOver(cmd, k.epoch)
	case CommitRuns:
		c.allocationCommitted(cmd)
	case Leave:
		c.markedOut(cmd)
	case Join:
		c.markedIn(cmd.Member)
	case MoveRun:
		c.migrated(cmd)
	case DropReplica:
		c.dropped(cmd)
	case ConfirmWriteThrough:
		c.writeThroughConfirmed(k)
	case TakeCut:
		c.cloneCommitted(cmd)
	case FinishCut:
		c.cloneEnded(cmd)
	case ConfirmSize:
		c.info.Size = cmd.Size
		c.report("VolumeResized", block.DiskID{}, "the volume has grown to %d bytes", cmd.Size)
	case ConfirmDetach:
		c.forget(cmd.Attachment)
	}
}

// superseded drops a command whose expected version was taken by another. Its cause persists, so it
// is rebuilt at the new version. An allocation is already durable and is not repeated.
func (c *Core) superseded() {
	k := c.cmd
	c.cmd, c.holdSend = nil, false
	switch cmd := k.cmd.(type) {
	case CommitRuns:
		c.allocation.phase = allocDurable
	case Join:
		c.clearCommitPending(c.replicaOn(cmd.Member.Disk))
	case MoveRun:
		c.clearCommitPending(c.migration.to)
	}
}

// refused drops a command that the metadata service rejected.
func (c *Core) refused(err error) {
	k := c.cmd
	c.cmd = nil
	switch cmd := k.cmd.(type) {
	case CommitRuns:
		c.allocationFailed(err)
	case Join:
		cp := c.replicaOn(cmd.Member.Disk)
		if cp.inSync() { // the cleanup can be confirmed at the next open
			cp.membership.Moved = 0
			return
		}
		c.lose(cp, err)
		c.clearCommitPending(cp)
	case MoveRun:
		c.lose(c.migration.to, err)
		c.clearCommitPending(c.migration.to)
	case DropReplica:
		c.migrationFailed(err.Error())
	}
}
