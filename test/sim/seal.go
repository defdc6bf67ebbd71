package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// The driver's part in connecting to replicas, and in leaving them.

func (v *volume) seal(a core.SealReplica) {
	if !slices.Contains(v.replicas, a.Replica) {
		v.replicas = append(v.replicas, a.Replica)
	}
	m := v.reach(a.Replica.Disk)
	if m == nil {
		err := fmt.Errorf("%w: no disk %s", block.ErrUnavailable, a.Replica.Disk)
		v.later(time.Millisecond, func() { v.event(func(c *core.Core) { c.Sealed(a.Replica, nil, block.Sealed{}, err) }) })
		return
	}
	var sealed block.Sealed
	g := v.core.Generation()
	v.sealing[a.Replica] = m
	answer := func(err error) {
		delete(v.sealing, a.Replica)
		if err != nil && m.link != nil {
			m.link.fail("not sealed")
		}
		v.event(func(c *core.Core) { c.Sealed(a.Replica, m, sealed, err) })
	}
	// A link starts with a hello, which tells the replica which attempt is newer.
	v.ask(m, func() error { return m.open(a.Volume) }, func(err error) {
		if err != nil {
			answer(err)
			return
		}
		v.call(seals, m, func() (err error) {
			sealed, err = m.seal(a.Seal)
			delete(v.net.ledger(v.id).records, m.disk)
			v.tracef("disk %d: seal at %d: %s, unflushed %t, lost %v", m.disk.n, g, outcome(err), sealed.Unflushed, sealed.Lost)
			return err
		}, answer)
	})
}

// hangUp ends the links of a volume that is not served here any more, once nothing is in flight.
func (v *volume) hangUp() {
	v.later(v.between(time.Millisecond, 50*time.Millisecond), func() {
		if v.core.Running() > 0 {
			v.hangUp()
			return
		}
		for _, rep := range v.replicas {
			if l := linkOf(rep.Handle); l != nil {
				l.fail("closed")
			}
			if rep.Handle != nil {
				handleOf(rep.Handle).abandon()
			}
		}
	})
}

// abortSeal closes the link of a seal. A local one is waited for.
func (v *volume) abortSeal(a core.AbortSeal) {
	if m := v.sealing[a.Replica]; m != nil && m.link != nil {
		m.link.fail("a seal makes no progress")
	}
}
