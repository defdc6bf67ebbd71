package sim

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/test/checker"
)

// moments holds the valid contents of a clone: the source's history each time a primary had paused
// writes to clone the replicas.
type moments struct {
	of  *sim // the new volume
	now func() *checker.Log
	at  time.Duration                     // the last attempt, on all replicas at once
	by  map[block.Generation]*checker.Log // each primary's last attempt
}

// clone requests a snapshot or clone without waiting. It returns a sim for the new volume, or nil if
// the request was refused.
func (s *sim) clone(name string, snapshot bool) *sim {
	s.t.Helper()
	return s.cloneAs(&metapb.CreateVolume{Name: name, Policy: s.volume().Wanted(), Snapshot: snapshot})
}

// restore is like clone, for a clone that converges to its own policy.
func (s *sim) restore(name string, p *metapb.Policy) *sim {
	s.t.Helper()
	return s.cloneAs(&metapb.CreateVolume{Name: name, Policy: p, Converge: true})
}

// expectClone returns a sim for a snapshot or clone that is about to be requested.
func (s *sim) expectClone() *sim {
	o := *s
	o.id, o.epochKnown, o.turned, o.log = block.VolumeID{UUID: block.NewUUID()}, 1, nil, nil
	s.net.moments[o.id] = &moments{
		of: &o, by: map[block.Generation]*checker.Log{}, now: func() *checker.Log { return s.log.Cut(s.epoch() > s.epochKnown) },
	}
	return &o
}

func (s *sim) cloneAs(c *metapb.CreateVolume) *sim {
	s.t.Helper()
	o := s.expectClone()
	c.Id, c.Size, c.Source = o.id.String(), s.volume().WantedSize, s.id.String()
	r := s.control.apply("cut", &metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
	if r.Err != nil {
		return nil
	}
	if !o.pending() { // nothing was ever written
		o.log = s.log.Cut(false)
	}
	return o
}

// taken records a committed TakeClone. The primary makes no other attempt until it knows the outcome.
func (n *network) taken(f *metapb.FencedCommand) {
	if t := f.GetTakeClone(); t != nil {
		n.inheritOrders(volumeID(f.Fence.VolumeId), volumeID(t.VolumeId))
		m := n.moments[volumeID(t.VolumeId)]
		if m.of.log = m.by[block.Generation(f.Fence.Generation)]; m.of.log == nil { // no data yet
			m.of.log = m.now()
		}
	}
}

func (s *sim) pending() bool { return s.volume().GetSource().GetPending() }

// startClone starts cloning a replica. Writes that the core failed to pause would show in the clone.
func (v *volume) startClone(a core.StartClone) {
	if m := v.net.moments[a.Clone.Volume]; m.at != v.now {
		m.at, m.by[v.core.Generation()] = v.now, m.now()
	}
	v.call(allocations, a.Handle, func() error {
		handleOf(a.Handle).disk.posted.meet(v.id, "the start of a snapshot or clone")
		err := a.Handle.StartClone(context.Background(), v.core.Generation(), a.Clone)
		v.tracef("disk %d: cut for generation %d: %s", diskOf(a.Handle), a.Clone.Generation, outcome(err))
		return err
	}, func(err error) { v.event(func(c *core.Core) { c.CloneStarted(a, err) }) })
}

// awaitClone completes a clone's replica atomically, after a delay. Until then the two volumes
// share their unchanged data.
func (v *volume) awaitClone(a core.AwaitClone) {
	v.later(v.between(0, 3*time.Second), func() {
		v.call(allocations, a.Handle, func() error {
			handleOf(a.Handle).disk.posted.meet(v.id, "the commit of a snapshot or clone")
			err := a.Handle.FinishClone(context.Background(), v.core.Generation(), a.Volume)
			v.tracef("disk %d: the cut is finished: %s", diskOf(a.Handle), outcome(err))
			return err
		}, func(err error) { v.event(func(c *core.Core) { c.CloneAwaited(a, err) }) })
	})
}

// judgeClone verifies a whole clone, both through its primary and from its files.
func (s *sim) judgeClone() {
	s.t.Helper()
	s.until(fmt.Sprintf("volume %q is made", s.volume().Name), func() bool { return !s.pending() })
	a, err := s.attach("reader")
	if err != nil {
		s.failf("attach: %v", err)
	}
	d := s.stage(a)
	epoch := s.epoch()
	s.back(d)
	// A session can open while a restarted replica waits for its takeover, which may raise the epoch.
	s.until("all of its members are in", s.whole)
	if s.epoch() != epoch { // its replicas were migrating during a power cut
		d = s.afresh(d)
	}
	s.verify(d)
	s.scrubAway()
	if err := s.log.Verify(s, s.volume().Size); err != nil {
		s.failf("the files of volume %q: %v", s.volume().Name, err)
	}
	s.until("all of its members are in", s.whole)
	s.forgotten()
	if s.leftovers() != nil { // a cancelled move keeps its target while the command is in doubt
		s.run(30 * time.Second)
	}
	if err := s.leftovers(); err != nil {
		s.failf("volume %q: %v", s.volume().Name, err)
	}
	s.detach(a.Id)
	s.until("it is detached", func() bool { return !s.attached(a.Id) })
	d.end()
}
