package core

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// commands sends the volume's metadata commands. At most one is pending, and the core's copy of the
// metadata changes only when its outcome is known.
type commands struct {
	pending *command // sent, outcome not yet known; or nil
	held    bool     // commands wait until the next retry
}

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

func (r *mapReads) sendDue(c *Core) {
	if r.wanted && !r.running && !r.deferred {
		r.running, r.wanted = true, false
		r.started++
		r.askedAt = c.clock.leaseStart()
		c.act(ReadMap{})
	}
}

// sendDue sends the most urgent command that is due, unless another is pending.
func (q *commands) sendDue(c *Core) {
	if q.pending != nil || q.held {
		return
	}
	cmd, epoch := q.due(c)
	if cmd == nil {
		return
	}
	q.pending = &command{cmd: cmd, version: c.info.Version, epoch: epoch}
	q.send(c)
}

// due returns the most urgent command, or nil, and the cache epoch that results from it.
func (q *commands) due(c *Core) (Command, block.CacheEpoch) {
	epoch := c.info.CacheEpoch
	clone, exclusive := c.cloning.command()
	if exclusive {
		return clone, epoch
	}
	if c.takeover.committed {
		if l, ok := c.markOutCommand(); ok {
			return l, epoch
		}
	}
	if c.takeover.due(c) {
		t := c.takeover.command(c)
		if t.RaiseCacheEpoch {
			epoch++
		}
		return t, epoch
	}
	if !c.takeover.committed {
		return nil, 0
	}
	if a := c.sessions.revoked(); a != nil && c.leases.fencedAll(c) {
		return ConfirmDetach{Attachment: a.id}, epoch
	}
	if c.allocation.phase == allocDurable {
		c.allocation.phase = allocProposed
		return c.allocation.command(c), epoch
	}
	if j := c.markInCommand(); j != nil {
		return j, epoch
	}
	if c.barrier.writeThroughReady(c) {
		return ConfirmWriteThrough{}, epoch
	}
	if d, ok := c.drops.dropCommand(c); ok {
		return d, epoch
	}
	if c.grown() {
		return ConfirmSize{Size: c.wantedSize}, epoch
	}
	return clone, epoch
}

func (q *commands) send(c *Core) {
	q.pending.inconclusive = false
	if t, ok := q.pending.cmd.(TakeClone); ok {
		t.Age = c.clock.tick + TickEvery - c.cloning.at
		q.pending.cmd = t
	}
	c.act(Send{Fence: Fence{Volume: c.info.ID, Generation: c.generation, Version: q.pending.version}, Command: q.pending.cmd})
}

// Proposed takes the result of Send.
func (c *Core) Proposed(v block.Version, err error) {
	if c.over != nil {
		return
	}
	switch {
	case err == nil:
		c.info.Version = max(c.info.Version, v)
		c.commands.applied(c)
	case !errors.Is(err, block.ErrInvalid) && !errors.Is(err, block.ErrPrecondition) && !errors.Is(err, block.ErrTooLarge):
		c.commands.pending.inconclusive, c.commands.pending.after = true, c.reads.started
		c.reads.want()
	case c.commands.markOutRejected(c), c.cloning.refused(c, err):
	default:
		name := strings.TrimPrefix(fmt.Sprintf("%T", c.commands.pending.cmd), "core.")
		c.report("CommandRefused", block.DiskID{}, "the metadata service rejected the %s command: %v", name, err)
		c.commands.held = true
		c.commands.refused(c, err)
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
	c.leases.confirmGrant(c)
	if m.Volume.Version < c.info.Version { // the map is older than the core's state
		c.reads.want()
		return
	}
	c.adopt(m)
	if k := c.commands.pending; k != nil && k.inconclusive && c.reads.started > k.after {
		c.commands.decide(c, m)
	}
}

// adopt applies the parts of a map that other components decide, such as attachments, wanted size
// and policy. Placements, replica records and the cache epoch change only by this core's commands.
func (c *Core) adopt(m Map) {
	size, epoch := c.info.Size, c.info.CacheEpoch
	c.info = m.Volume
	c.info.Size, c.info.CacheEpoch = size, epoch
	c.layouts.relabel(c.info)
	c.wantedSize = max(c.wantedSize, m.Volume.WantedSize)
	c.throttle.setLimits(c.clock.latest, m.Volume.Limits)
	c.sessions.adopt(c, m.Attachments)
	c.adoptPlan(m)
	c.cloning.wanted = m.Clones
	c.scrub.adopt(c, m.Scrub)
	c.restore.adopt(c, m.Missing)
	c.shortage.failRefused(c) // the on-full policy may have changed
}

// decide resolves a command in doubt. If the map's version is higher than expected, the command can
// no longer be applied, so the map shows its outcome. Otherwise it may still be in transit and is
// resent; two commands that expect the same version cannot both succeed.
func (q *commands) decide(c *Core, m Map) {
	switch {
	case m.Volume.Version == q.pending.version:
		if q.held {
			c.reads.wanted, c.reads.deferred = true, true
			return
		}
		q.held = true // at most one resend per retry interval
		q.send(c)
	case q.pending.in(m):
		q.applied(c)
	default:
		q.superseded(c)
	}
}

// in reports whether the map shows the command's effect.
func (k *command) in(m Map) bool {
	switch cmd := k.cmd.(type) {
	case Takeover:
		lacks := func(rec ReplicaRecord) bool { return !m.has(rec) }
		return m.Volume.CacheEpoch == k.epoch && m.Opened && !slices.ContainsFunc(cmd.Replicas, lacks)
	case CommitExtentGroups:
		return !slices.ContainsFunc(cmd.ExtentGroups, func(r ExtentGroup) bool { return !m.places(r) })
	case MarkOut:
		return !slices.ContainsFunc(m.Replicas, func(rec ReplicaRecord) bool { return rec.Disk == cmd.Disk && rec.In })
	case MarkIn:
		return m.has(cmd.Replica) && !slices.ContainsFunc(m.Replicas, func(rec ReplicaRecord) bool { return rec.Disk == cmd.Replica.Disk && rec.Moved > 0 })
	case MoveExtentGroup: // like DropReplica, it applies to all its extent groups or to none
		return slices.Equal(m.disksOf(cmd.ExtentGroups[0]), cmd.Disks)
	case DropReplica:
		return !slices.Contains(m.disksOf(cmd.ExtentGroups[0]), cmd.Disk)
	case ConfirmWriteThrough:
		return m.Volume.WriteThrough
	case TakeClone:
		return slices.ContainsFunc(m.Clones, func(p PendingClone) bool { return p.Volume == cmd.Volume && p.Generation == cmd.Generation })
	case FinishClone:
		return !slices.ContainsFunc(m.Clones, func(p PendingClone) bool { return p.Volume == cmd.Volume })
	case ConfirmSize:
		return m.Volume.Size >= cmd.Size
	case ConfirmDetach:
		return !slices.ContainsFunc(m.Attachments, func(a Attachment) bool { return a.ID == cmd.Attachment })
	}
	panic(fmt.Sprintf("primary: unknown command %T", k.cmd))
}

// has reports whether the map contains a replica record, ignoring the fields about migration.
func (m *Map) has(rec ReplicaRecord) bool {
	return slices.ContainsFunc(m.Replicas, func(x ReplicaRecord) bool {
		return x.Disk == rec.Disk && x.In == rec.In && x.Incarnation == rec.Incarnation &&
			x.Admitted == rec.Admitted && x.Chosen == rec.Chosen
	})
}

// places reports whether an extent group is committed on these disks.
func (m *Map) places(r ExtentGroup) bool { return slices.Equal(m.disksOf(r.Index), r.Disks) }

// disksOf returns the disks of an extent group, or nil if it is unallocated.
func (m *Map) disksOf(group block.GroupIndex) []block.DiskID {
	i, ok := slices.BinarySearchFunc(m.ExtentGroups, group, func(x ExtentGroup, i block.GroupIndex) int { return int(x.Index) - int(i) })
	if !ok {
		return nil
	}
	return m.ExtentGroups[i].Disks
}

// applied updates the core after the pending command was committed.
func (q *commands) applied(c *Core) {
	k := q.pending
	q.pending, q.held = nil, false
	c.layouts.apply(k.cmd)
	switch cmd := k.cmd.(type) {
	case Takeover:
		c.takeover.applied(c, cmd, k.epoch)
	case CommitExtentGroups:
		c.allocation.committed(c, cmd)
	case MarkOut:
		c.markedOut(cmd)
	case MarkIn:
		c.markedIn(cmd.Replica)
	case MoveExtentGroup:
		c.migrated(cmd)
	case DropReplica:
		c.drops.dropped(c, cmd)
	case ConfirmWriteThrough:
		c.barrier.writeThroughConfirmed(c, k)
	case TakeClone:
		c.cloning.committed(c, cmd)
	case FinishClone:
		c.cloning.ended(c, cmd)
	case ConfirmSize:
		c.info.Size = cmd.Size
		c.report("VolumeResized", block.DiskID{}, "the volume has grown to %d bytes", cmd.Size)
	case ConfirmDetach:
		c.sessions.forget(cmd.Attachment)
	}
}

// superseded drops a command whose expected version was taken by another. Its cause persists, so it
// is rebuilt at the new version. An allocation is already durable and is not repeated.
func (q *commands) superseded(c *Core) {
	k := q.pending
	q.pending, q.held = nil, false
	switch cmd := k.cmd.(type) {
	case CommitExtentGroups:
		c.allocation.phase = allocDurable
	case MarkIn:
		c.clearCommitPending(c.replicaOn(cmd.Replica.Disk))
	case MoveExtentGroup:
		c.clearCommitPending(c.migration.to)
	}
}

// refused drops a command that the metadata service rejected.
func (q *commands) refused(c *Core, err error) {
	k := q.pending
	q.pending = nil
	switch cmd := k.cmd.(type) {
	case CommitExtentGroups:
		c.allocation.failed(c, err)
	case MarkIn:
		rep := c.replicaOn(cmd.Replica.Disk)
		if rep.inSync() { // the cleanup can be confirmed at the next open
			rep.record.Moved = 0
			return
		}
		c.lose(rep, err)
		c.clearCommitPending(rep)
	case MoveExtentGroup:
		c.lose(c.migration.to, err)
		c.clearCommitPending(c.migration.to)
	case DropReplica:
		c.migrationFailed(err.Error())
	}
}

// pendingAs returns the pending command, if there is one and it is a T.
func (q *commands) pendingAs[T Command]() (cmd T, ok bool) {
	if q.pending != nil {
		cmd, ok = q.pending.cmd.(T)
	}
	return cmd, ok
}

// markOutPending reports whether a MarkOut for the replica is pending.
func (q *commands) markOutPending(rep *Replica) bool {
	l, ok := q.pendingAs[MarkOut]()
	return ok && l.Disk == rep.Disk
}

// migrationPending reports whether a MoveExtentGroup that targets the replica is pending.
func (q *commands) migrationPending(c *Core, rep *Replica) bool {
	_, ok := q.pendingAs[MoveExtentGroup]()
	return ok && c.migration.to != nil && (rep == c.migration.to || rep == c.migration.to.host)
}

// markInPending reports whether a command that marks the replica in is pending.
func (q *commands) markInPending(c *Core, rep *Replica) bool {
	if rep.host != nil {
		return q.migrationPending(c, rep)
	}
	j, ok := q.pendingAs[MarkIn]()
	return ok && j.Replica.Disk == rep.Disk
}
