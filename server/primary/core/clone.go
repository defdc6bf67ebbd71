package core

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// clone is the progress of a snapshot or clone of this volume. One runs at a time. A failed attempt
// is restarted and then captures a later point in time. No mutation is in flight while the replicas
// capture it.
type clone struct {
	wanted    []PendingClone // all pending clones, in order
	phase     clonePhase
	next      PendingClone  // the current clone, with this attempt's generation
	parts     []part        // the participating replicas
	finish    FinishClone   // names the replica that has left this attempt, if any
	at        time.Duration // the last Tick before the point in time
	version   block.Version // this volume's version at that point
	identical bool          // the replicas had the same content at that point
	left      int           // outstanding calls
	err       error         // why the attempt fails once those calls return
	attempt   uint64        // of the barrier, if the clone is a member of a group snapshot
	offered   bool          // the last offer to pause for a group started no attempt

	since       int           // the tick at which mutations were paused
	notBefore   time.Duration // earliest start of the next attempt
	attempts    int           // consecutive failures
	fullSince   time.Duration // since then, all of them were for lack of space; or 0
	lastFailure string        // why the last attempt failed
}

type clonePhase uint8

const (
	cloneIdle      clonePhase = iota
	cloneSyncing              // the replicas are being synced
	cloneOffering             // the leader waits for the other sources of a group snapshot
	clonePausing              // new mutations wait while running ones finish
	cloneTaking               // StartClone runs on all replicas; mutations still wait
	cloneTaken                // TakeClone must be the next command
	cloneFinishing            // AwaitClone runs on all replicas
	cloneFinished             // FinishClone is to be committed
)

// part is a replica that takes part in a clone, with its life at that time.
type part struct {
	replica *Replica
	handle  replicaio.Replica
	life    uint64
}

const (
	clonePauseTicks   = 5 // 1 s: the longest pause of mutations in the first attempt
	maxPauseDoublings = 3 // how often further attempts double that limit
	cloneBackoff      = time.Second
	attemptsWithAll   = 2 // that a replica must have failed in a row, before an attempt omits it
	// Syncs per replica beforehand, so later writes need not wait for writeback.
	cloneSyncs = 2
)

// pausesWrites reports whether mutations must wait. Each mutation must fall on the same side of the
// point in time on all replicas.
func (k *clone) pausesWrites() bool {
	return (k.phase == clonePausing || k.phase == cloneTaking) && k.err == nil
}

// pauseLimit returns the longest pause of the current attempt, in ticks. For a group it also counts
// the attempts that only another source failed, or two slow sources could fail in turn for ever.
func (k *clone) pauseLimit() int {
	failures := k.attempts
	if k.next.Grouped {
		failures += int(min(k.next.Generation-1, maxPauseDoublings))
	}
	return clonePauseTicks << min(failures, maxPauseDoublings)
}

func (k *clone) wants(volume block.VolumeID) bool {
	return slices.ContainsFunc(k.wanted, func(p PendingClone) bool { return p.Volume == volume })
}

// choose returns the clone to start. It rotates, so that a failing clone does not block the others.
// A group that waits for another source lets a single clone go first.
func (k *clone) choose() PendingClone {
	if i := slices.IndexFunc(k.wanted, func(p PendingClone) bool { return !p.Grouped }); i >= 0 && k.offered {
		return k.wanted[i]
	}
	return k.wanted[k.attempts%len(k.wanted)]
}

// begin makes a pending clone the current one, in a new generation.
func (k *clone) begin(p PendingClone) {
	k.next, k.attempt, k.offered, k.finish = p, 0, false, FinishClone{Volume: p.Volume}
	k.next.Generation++
}

// advance advances the current clone or starts the next.
func (k *clone) advance(c *Core) {
	if k.phase != cloneIdle && k.err == nil {
		if k.err = k.obstacle(c); k.err != nil {
			c.wake(opBlocked)
		}
	}
	if k.err != nil {
		if k.phase == cloneFinishing {
			k.abort(c) // this makes the calls return
		}
		if k.left == 0 {
			k.failed(c)
		}
		return
	}
	switch k.phase {
	case cloneIdle:
		if k.lastFailure != "" && !k.wants(k.next.Volume) {
			k.attempts, k.lastFailure = 0, ""
		}
		if len(k.wanted) > 0 && c.clock.tick >= k.notBefore && c.commands.pending == nil && c.serving &&
			c.handover == handoverNone && c.allLive() {
			k.start(c)
		}
	case cloneSyncing:
		switch {
		case c.commands.pending != nil || slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.sync.forClone > 0 && rep.holdsData() }):
		case k.next.Grouped:
			k.offerPause(c)
		default:
			k.phase, k.since = clonePausing, c.ticks
			k.advance(c)
		}
	case clonePausing:
		if c.mutating == 0 && c.commands.pending == nil && c.layouts.coversClone(c) {
			k.take(c)
		}
	case cloneFinishing:
		if k.left == 0 {
			k.phase = cloneFinished
		}
	}
}

// start syncs the replicas for the next clone. A repeated offer to a group needs no new syncs.
func (k *clone) start(c *Core) {
	next := k.choose()
	synced := k.offered && next.Volume == k.next.Volume
	k.begin(next)
	k.phase = cloneSyncing
	for _, rep := range c.replicas {
		if rep.holdsData() && !synced {
			// A sync that has already started does not count.
			if rep.sync.forClone = cloneSyncs; rep.sync.running {
				rep.sync.forClone++
			}
		}
	}
	c.advanceReplicas()
	k.advance(c)
}

// allLive reports whether every replica that may hold acknowledged data is live.
func (c *Core) allLive() bool {
	return !slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.holdsData() && rep.state != replicaLive })
}

// obstacle returns the reason why the current attempt cannot succeed, or nil.
func (k *clone) obstacle(c *Core) error {
	gone := slices.IndexFunc(k.parts, func(p part) bool { return p.replica.life != p.life })
	switch {
	case !k.wants(k.next.Volume) && k.phase < cloneFinished:
		// In the last phase, a clone may instead be absent from the map because it is complete.
		return errNotWanted
	case c.handover != handoverNone:
		return ErrHandedOver
	case k.phase < cloneFinished && gone >= 0:
		return fmt.Errorf("%w: disk %s: %s", block.ErrUnavailable, k.parts[gone].replica.Disk, k.parts[gone].replica.problem)
	case k.phase == cloneTaken && c.commands.pending == nil && c.info.Version != k.version:
		// Cloned metadata, such as the formatting state, could be newer than the data.
		return errChanged
	case k.phase < cloneTaking && !c.allLive():
		return fmt.Errorf("%w: a replica became unreachable", block.ErrUnavailable)
	case k.pausesWrites() && c.ticks-k.since >= k.pauseLimit():
		if k.next.Grouped {
			return fmt.Errorf("%w: timed out waiting for writes in flight, the disks or the other volumes of the group", block.ErrUnavailable)
		}
		return fmt.Errorf("%w: timed out waiting for writes in flight or for the disks", block.ErrUnavailable)
	}
	return nil
}

// These errors end an attempt without counting as a failure.
var (
	errNotWanted = fmt.Errorf("%w: the snapshot or clone was deleted", block.ErrNotFound)
	errChanged   = fmt.Errorf("%w: the source volume's metadata changed", block.ErrStale)
)

// take starts the clone on every in-sync replica. No mutation is in flight.
func (k *clone) take(c *Core) {
	k.identical = c.identical()
	k.phase, k.parts, k.at, k.version = cloneTaking, k.parts[:0], c.clock.tick, c.info.Version
	for _, rep := range c.replicas {
		if rep.holdsData() {
			k.parts = append(k.parts, part{rep, rep.Handle, rep.life})
			c.act(StartClone{Replica: rep, Handle: rep.Handle, Clone: block.Clone{
				Volume: k.next.Volume, Name: k.next.Name, Size: k.next.Size, Generation: k.next.Generation, ExtentGroups: c.groups.allocatedOn(rep),
				Snapshot: k.next.Snapshot, Description: k.next.Description, Identical: k.identical, Baselines: k.next.Baselines,
			}})
		}
	}
	if k.left += len(k.parts); k.left == 0 { // the call to a group's barrier may be outstanding
		k.taken(c)
	}
}

// CloneStarted takes the result of StartClone.
func (c *Core) CloneStarted(a StartClone, err error) {
	if c.cloning.partDone(c, a.Replica, err) {
		c.cloning.resumeIfTaken(c)
	}
}

// resumeIfTaken ends the pause once all its calls have succeeded.
func (k *clone) resumeIfTaken(c *Core) {
	if k.left == 0 && k.err == nil {
		if k.err = k.obstacle(c); k.err == nil {
			k.taken(c)
		}
	}
}

// taken resumes mutations, which no longer affect the new volume.
func (k *clone) taken(c *Core) {
	k.phase = cloneTaken
	c.wake(opBlocked)
}

// CloneAwaited takes the result of AwaitClone.
func (c *Core) CloneAwaited(a AwaitClone, err error) {
	if c.cloning.partDone(c, a.Replica, err); err == nil {
		a.Replica.cloneFailures = 0
	}
}

// partDone records a replica's result. It returns false if the core has ended.
func (k *clone) partDone(c *Core, rep *Replica, err error) bool {
	k.left--
	if errors.Is(err, block.ErrIO) {
		rep.cloneFailures++
	}
	switch {
	case c.over != nil:
		return false
	case errors.Is(err, block.ErrStale) && k.phase == cloneTaking:
		c.depose(err)
		return false
	case k.goWithout(c, rep, err):
		k.parts = slices.DeleteFunc(k.parts, func(p part) bool { return p.replica == rep })
	case err != nil && k.err == nil:
		k.err = fmt.Errorf("disk %s: %w", rep.Disk, err)
		rep.sync.diskChanged = true // perhaps its open instance has ended
		c.wake(opBlocked)           // do not wait for the other replicas
	}
	return true
}

// goWithout reports whether the attempt goes on without a replica that has returned an error. As for a
// write, the extent groups of a full replica must keep two others, and the leader first gets time to
// reclaim space. A disk that only refuses new files is never marked out, and would fail every attempt.
func (k *clone) goWithout(c *Core, rep *Replica, err error) bool {
	takesPart := func(o *Replica) bool {
		return isComplete(o) && slices.ContainsFunc(k.parts, func(p part) bool { return p.replica == o })
	}
	waited := k.attempts > 0 && k.fullSince > 0 && c.clock.tick-k.fullSince >= remedyTimeout
	switch {
	case k.finish != FinishClone{Volume: k.next.Volume}:
		return false
	case errors.Is(err, block.ErrNoSpace) && k.next.Revert && waited && c.groups.keepsTwoWithout(rep, takesPart):
		k.finish.Full = rep.Disk
	case errors.Is(err, block.ErrIO) && k.next.MayOmitFailed && rep.cloneFailures > attemptsWithAll && c.groups.coveredElsewhere(rep, takesPart):
		k.finish.Failed, rep.sync.diskChanged = rep.Disk, true // perhaps its open instance has ended
	default:
		return false
	}
	return true
}

// command returns the command that the clone needs, if any, and whether all other commands must wait.
// They wait until TakeClone is decided, so that it records the extent groups and replicas that were
// cloned.
func (k *clone) command() (cmd Command, exclusive bool) {
	switch k.phase {
	case cloneTaken:
		return TakeClone{Volume: k.next.Volume, Generation: k.next.Generation, Identical: k.identical, Attempt: k.attempt}, true
	case cloneFinished:
		return k.finish, false
	}
	return nil, k.pausesWrites()
}

// committed applies a committed TakeClone. Each replica now completes its clone while this
// volume is in use.
func (k *clone) committed(c *Core, cmd TakeClone) {
	k.wanted = slices.Clone(k.wanted)
	for i := range k.wanted {
		if k.wanted[i].Volume == cmd.Volume {
			k.wanted[i].Generation = cmd.Generation
		}
	}
	if k.phase != cloneTaken { // the attempt has already failed
		return
	}
	k.phase, k.left = cloneFinishing, len(k.parts)
	for _, p := range k.parts {
		c.act(AwaitClone{Replica: p.replica, Handle: p.handle, Volume: k.next.Volume})
	}
}

// ended applies a committed FinishClone.
func (k *clone) ended(c *Core, cmd FinishClone) {
	k.wanted = slices.DeleteFunc(slices.Clone(k.wanted), func(p PendingClone) bool { return p.Volume == cmd.Volume })
	if k.next.Grouped { // it is wanted again if the group is still pending
		c.reads.want()
	}
	if k.phase == cloneFinished {
		k.phase, k.parts, k.attempts, k.lastFailure = cloneIdle, nil, 0, ""
	}
}

// failed abandons an attempt. This volume is not affected.
func (k *clone) failed(c *Core) {
	k.abort(c)
	switch {
	case errors.Is(k.err, errChanged):
	case errors.Is(k.err, errNotWanted):
		k.attempts, k.lastFailure = 0, ""
	default:
		if k.lastFailure = k.err.Error(); k.attempts == 0 {
			what := "create snapshot or clone"
			if k.next.Revert {
				what = "revert volume"
			}
			c.report("CutFailed", block.DiskID{}, "cannot %s %q: %s; retrying automatically", what, k.next.Name, k.lastFailure)
		}
		if !errors.Is(k.err, block.ErrNoSpace) {
			k.fullSince = 0
		} else if k.attempts == 0 || k.fullSince == 0 {
			k.fullSince = c.clock.tick
		}
		k.notBefore = c.clock.tick + cloneBackoff<<min(k.attempts, maxBackoffDoublings)
		k.attempts++
	}
	k.phase, k.err = cloneIdle, nil
	c.wake(opBlocked)
}

// abort tells the replicas to abort the clone, so that writes stop paying for it.
func (k *clone) abort(c *Core) {
	for _, p := range k.parts {
		if p.replica.life == p.life {
			c.act(AbortClone{Handle: p.handle, Volume: k.next.Volume})
		}
	}
	k.parts = nil
}

// refused handles a rejected command if it is a TakeClone or a FinishClone. The usual cause is
// that the new volume was deleted.
func (k *clone) refused(c *Core, err error) bool {
	switch c.commands.pending.cmd.(type) {
	case TakeClone, FinishClone:
		c.commands.pending = nil
		if k.phase != cloneIdle {
			k.err = err
		}
		c.reads.want()
		return true
	}
	return false
}

// What follows is a primary's part in a group snapshot; see raft/metadata/GROUPS.md.

// MeetGroup calls Metadata.MeetGroup with one of its two fields. The result goes to GroupMet.
type MeetGroup struct {
	Ready  []block.VolumeID // the primary is ready to pause for any of these pending members
	Paused uint64           // it has paused for this attempt
}

func (MeetGroup) action() {}

// GroupAttempt tells a primary to pause its writes for a group snapshot.
type GroupAttempt struct {
	ID    uint64         // 0: no group has all its sources ready yet
	Clone block.VolumeID // this volume's member in the group
}

// offerPause tells the leader that the replicas are synced. Mutations continue meanwhile.
func (k *clone) offerPause(c *Core) {
	var members []block.VolumeID
	for _, p := range k.wanted {
		if p.Grouped {
			members = append(members, p.Volume)
		}
	}
	k.phase, k.left = cloneOffering, 1
	c.act(MeetGroup{Ready: members})
}

// GroupMet takes the result of MeetGroup.
func (c *Core) GroupMet(step MeetGroup, attempt GroupAttempt, err error) {
	k := &c.cloning
	k.left--
	switch {
	case c.over != nil || k.err != nil:
	case step.Paused == 0:
		c.cloning.offerAnswered(c, attempt, err)
	case err != nil:
		k.err = err
		c.wake(opBlocked)
	case k.phase == cloneTaking:
		c.cloning.resumeIfTaken(c)
	}
}

// offerAnswered pauses mutations if an attempt has started.
func (k *clone) offerAnswered(c *Core, attempt GroupAttempt, err error) {
	i := slices.IndexFunc(k.wanted, func(p PendingClone) bool { return p.Volume == attempt.Clone })
	switch {
	case errors.Is(err, block.ErrStale):
		k.err = errChanged
		c.reads.want()
	case err != nil:
		k.err = err
	case attempt.ID == 0:
		k.phase, k.offered = cloneIdle, true
	case i < 0:
		k.err = errNotWanted
	default:
		k.begin(k.wanted[i])
		k.phase, k.since, k.attempt, k.left = clonePausing, c.ticks, attempt.ID, 1
		c.act(MeetGroup{Paused: attempt.ID})
	}
}
