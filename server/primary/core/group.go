package core

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file has a primary's part in a group snapshot; see raft/metadata/GROUPS.md.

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
