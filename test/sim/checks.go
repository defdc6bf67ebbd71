package sim

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/cmd/adapt"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/primary"
)

// The driver's part in checks and scrubs, and the store's background work on checksums.

// checkKinds maps the calls of a check to the disk operations that a scenario can stall.
var checkKinds = [...]kind{
	primary.CheckInspects: looks, primary.CheckResolves: repairs, primary.CheckReads: reads, primary.CheckWrites: repairs,
}

// check runs the production checker.
func (v *volume) check(a primary.Check) {
	var buffer []byte
	if n := len(v.buffers); n > 0 {
		buffer, v.buffers = v.buffers[n-1], v.buffers[:n-1]
	} else {
		buffer = make([]byte, block.MaxFill)
	}
	k := primary.NewChecker(a, v.core.Generation(), v.rand.Uint64(), buffer)
	v.runBatches(k, func() {
		r := k.Result()
		if r.Err == nil { // after an error, a call may still arrive and use it
			v.buffers = append(v.buffers, buffer)
		}
		v.tracef("volume: check of [%d, +%d) seq %d, disks %v to %v, equal %t: %s, stopped %t, %d bytes copied, lost %v, conflicts %v",
			a.Offset, a.Length, a.Sequence, disksOf(a.Sources), disksOf(a.Targets), a.Equal, outcome(r.Err), r.Stopped, r.Copied, r.Lost, r.Conflicts)
		v.event(func(c *primary.Core) { c.Checked(a, r) })
	})
}

func (v *volume) runBatches(k *primary.Checker, done func()) {
	calls := k.Next()
	left := len(calls)
	if left == 0 {
		done()
		return
	}
	for _, c := range calls {
		m := c.Copy.Member
		v.call(checkKinds[c.Kind], m, func() error {
			err := c.Do(context.Background())
			if err != nil || checkKinds[c.Kind] == repairs {
				v.tracef("disk %d: call of kind %d in the check at %d: %s", diskOf(m), c.Kind, k.Offset, outcome(err))
			}
			return err
		}, func(err error) {
			if err != nil {
				k.Failed(c, err)
			}
			if left--; left == 0 {
				v.runBatches(k, done)
			}
		})
	}
}

func disksOf(replicas []*primary.Copy) (numbers []int) {
	for _, cp := range replicas {
		numbers = append(numbers, diskOf(cp.Member))
	}
	return numbers
}

func (v *volume) listStale(a primary.ListStale) {
	m, g := a.Copy.Member, v.core.Generation()
	var regions []block.ExtentMarks
	v.call(looks, m, func() (err error) {
		regions, err = memberOf(m).Stale(context.Background(), g)
		return err
	}, func(err error) { v.event(func(c *primary.Core) { c.StaleListed(a.Copy, regions, err) }) })
}

func (v *volume) reportScrub(a primary.ReportScrub) {
	life := v.life
	cmd := &metapb.Command{Kind: &metapb.Command_ReportScrub{ReportScrub: adapt.ScrubRequest(v.id, v.core.Generation(), a.Scrub)}}
	v.propose("report-scrub", cmd, func(r metadata.Result, err error) {
		if err == nil {
			err = r.Err
		}
		v.post(life, func() { v.event(func(c *primary.Core) { c.ScrubReported(a, err) }) })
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
		if d.store == nil || d.ended || s.host.dead {
			continue
		}
		s.tracef("disk %d: checkpoint", d.n)
		d.store.Checkpoint()
		if d.check() {
			s.reopen(d)
		}
	}
}
