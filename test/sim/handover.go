package sim

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// handOverTime is how long a handover waits for running requests.
const handOverTime = 5 * time.Second

// handOverTo hands a volume over if this server can do so now. An empty successor means any.
func (s *server) handOverTo(id block.VolumeID, successor string) {
	if !s.up || s.frozen {
		return
	}
	if v := s.find(id); v != nil && v.core != nil && v.core.Over() == nil && !v.leaves {
		v.successor = successor
		v.handOver()
	}
}

// handOver models primary.Manager.HandOver: it finishes running requests, syncs every active
// replica, and returns the remaining requests to their connections.
func (v *volume) handOver() {
	v.tracef("volume: is handed over")
	v.leaves = true
	v.event((*core.Core).HandOver)
	v.stopWhenQuiet(v.now + handOverTime)
}

func (v *volume) stopWhenQuiet(until time.Duration) {
	v.later(time.Millisecond, func() {
		if v.core.Running() > 0 && v.now < until {
			v.stopWhenQuiet(until)
			return
		}
		quiet := v.core.Running() == 0
		var live []replicaio.Replica
		for _, m := range v.core.Status().Replicas {
			if m.State == core.StateIn {
				i := slices.IndexFunc(v.replicas, func(rep *core.Replica) bool { return rep.Disk == m.Disk })
				live = append(live, v.replicas[i].Handle)
			}
		}
		v.event((*core.Core).Stop)
		if quiet {
			v.lastSyncs(live)
		} else {
			v.givenBack(false, false)
		}
	})
}

func (v *volume) lastSyncs(live []replicaio.Replica) {
	ctx, g, left, durable := context.Background(), v.core.Generation(), len(live), true
	if left == 0 {
		v.givenBack(true, true)
	}
	for _, m := range live {
		v.call(syncs, m, func() error {
			err := m.Sync(ctx, g)
			v.noteSync(m, err)
			if err == nil {
				err = m.ClearDirtyBits(ctx, g, math.MaxUint64, false)
			}
			return err
		}, func(err error) {
			durable = durable && err == nil
			if left--; left == 0 {
				v.givenBack(durable, true)
			}
		})
	}
}

// givenBack ends the handover. If it was orderly, the grant passes to a reachable server with an
// in-sync replica, if there is one. This server refuses the volume until the outcome is known.
func (v *volume) givenBack(durable, inOrder bool) {
	orderly := false
	v.event(func(c *core.Core) {
		c.GiveBack(durable)
		orderly = c.OnlyReader()
	})
	life, done := v.life, func() {
		v.volumes = slices.DeleteFunc(v.volumes, func(o *volume) bool { return o == v })
		v.hangUp()
		v.server.changed(v.id)
	}
	i := slices.IndexFunc(v.net.servers, func(s *server) bool {
		return s != v.server && s.up && (v.successor == "" || v.successor == s.node) &&
			slices.ContainsFunc(s.host.disks, func(d *disk) bool { return v.control.isIn(v.id, d) })
	})
	if i < 0 || !inOrder {
		done()
		return
	}
	next := v.net.servers[i]
	c := &metapb.GrantPrimary{VolumeId: v.id.String(), Node: next.node, Process: next.process.String(), Why: "it was given up"}
	if orderly {
		c.Resigned = uint64(v.core.Generation())
	}
	v.propose("resign", &metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: c}}, func(metadata.Result, error) { v.post(life, done) })
}

// resigns gives up the volume without an orderly handover, as a server does when it reaches no
// other replica. A server with an in-sync replica gets the grant at once, and the old core learns
// of it like any other grant.
func (s *sim) resigns(p *server) {
	s.t.Helper()
	for _, next := range s.net.servers {
		if next != p && next.up && slices.ContainsFunc(next.host.disks, s.isIn) {
			s.must("resign", &metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{
				VolumeId: s.id.String(), Node: next.node, Process: next.process.String(), Why: "the one before was cut off",
			}}})
			return
		}
	}
	s.failf("no other server has a complete copy")
}
