package sim

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/repair"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
)

// The driver's part in checks and scrubs, and the store's background work on checksums.

// check runs the production checker.
func (v *volume) check(a core.Check) {
	buffer := v.takeBuffer()
	k := repair.NewChecker(a, v.core.Generation(), v.rand.Uint64(), buffer)
	v.runTask(k, a.Offset, a.Length, func() {
		r := k.Result()
		v.releaseBuffer(buffer, r.Err)
		v.tracef("volume: check of [%d, +%d) seq %d, disks %v to %v, equal %t: %s, stopped %t, %d bytes copied, lost %v, conflicts %v",
			a.Offset, a.Length, a.Sequence, disksOf(a.Sources), disksOf(a.Targets), a.Equal, outcome(r.Err), r.Stopped, r.Copied, r.Lost, r.Conflicts)
		v.event(func(c *core.Core) { c.Checked(a, r) })
	})
}

func disksOf(replicas []*core.Replica) (numbers []int) {
	for _, rep := range replicas {
		numbers = append(numbers, diskOf(rep.Handle))
	}
	return numbers
}

func (v *volume) listStale(a core.ListStale) {
	m, g := a.Replica.Handle, v.core.Generation()
	var regions []block.DirtyExtent
	v.call(looks, m, func() (err error) {
		regions, err = handleOf(m).Stale(context.Background(), g)
		return err
	}, func(err error) { v.event(func(c *core.Core) { c.StaleListed(a.Replica, regions, err) }) })
}

func (v *volume) reportScrub(a core.ReportScrub) {
	life := v.life
	cmd := &metapb.Command{Kind: &metapb.Command_ReportScrub{ReportScrub: adapt.ScrubRequest(v.id, v.core.Generation(), a.Scrub)}}
	v.propose("report-scrub", cmd, func(r metadata.Result, err error) {
		if err == nil {
			err = r.Err
		}
		v.post(life, func() { v.event(func(c *core.Core) { c.ScrubReported(a, err) }) })
	})
}

// keepCheckpointing runs the checkpoints of a server's disks. Some come early, so that short runs
// meet them too.
func (s *server) keepCheckpointing() {
	pause := image.CheckpointEvery
	if s.switches.earlyCheckpoints && s.chance(70) {
		pause = s.between(0, 3*time.Second)
	}
	s.later(pause, func() {
		s.checkpoint()
		s.keepCheckpointing()
	})
}

func (s *server) checkpoint() {
	for _, d := range s.host.disks {
		if !d.isOpen() {
			continue
		}
		s.tracef("disk %d: checkpoint", d.n)
		d.store.Checkpoint()
		d.reopenIfEnded()
	}
}
