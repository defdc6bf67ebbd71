package schedule

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// groupCase has a group snapshot of two volumes, and a runner whose steps it records instead of
// committing them. Rows edit the state in place.
type groupCase struct {
	*world
	subject *runner
	members []*metapb.Volume
	steps   []*metapb.ScheduleCommand
}

func newGroupCase(w *world) *groupCase {
	c := &groupCase{world: w, subject: newRunner(w.runner.Config)}
	c.members, c.subject.Metadata = w.state.View().Group(w.snapshots()[0].Source.Group.Name), c
	return c
}

func (c *groupCase) CommitSchedule(_ context.Context, step *metapb.ScheduleCommand) (*metapb.Volume, error) {
	c.steps = append(c.steps, step)
	return &metapb.Volume{}, nil
}

func (c *groupCase) source(i int) *metapb.Volume {
	return jobs.VolumeOf(c.state.View(), c.members[i].Source.VolumeId)
}

func TestSweepRules(t *testing.T) {
	backUp := func(c *groupCase) { c.subject.jobs[jobKey{backups, c.source(1).Id}] = &job{} }
	ungroup := func(c *groupCase) { c.members[0].Source.Group, c.members[1].Source.Group = nil, nil }
	for name, row := range map[string]struct {
		change func(*groupCase)
		steps  int
	}{
		"no exception":               {func(*groupCase) {}, 1},
		"a member is attached":       {func(c *groupCase) { testkit.Must(c.attach(c.members[1], "reader")) }, 0},
		"a member's backup job runs": {backUp, 0},
		"there is no group":          {ungroup, 2},
		"no group, and one job runs": {func(c *groupCase) { ungroup(c); backUp(c) }, 1},
		"the job has another snapshot": {func(c *groupCase) {
			ungroup(c)
			backUp(c)
			c.members[1].Schedules.MadeBy, c.members[1].Source.Pending = snapshots, true
		}, 2},
	} {
		w := newKeepingWorld(t)
		for _, name := range []string{"db", "log"} {
			w.create(name, &metapb.Policy{BackupSchedule: "1h", ScheduleGroup: "app"})
		}
		w.passHours(1)
		c := newGroupCase(w)
		c.source(0).Schedules.Backup.Last, c.source(1).Schedules.Backup.Last = nil, nil // so both expire
		row.change(c)
		if c.subject.sweep(t.Context(), w.state.View(), w.now); len(c.steps) != row.steps || !c.subject.sweepAt.After(w.now) {
			t.Errorf("%s: got the steps %v, want %d; the next sweep is at %v", name, c.steps, row.steps, c.subject.sweepAt)
		}
	}
}

// Unless a row changes that, one volume of a pending group is unavailable.
func TestAbandonmentRules(t *testing.T) {
	regroup := func(a, b string) func(*groupCase) {
		return func(c *groupCase) {
			c.down, c.source(0).Policy.ScheduleGroup, c.source(1).Policy.ScheduleGroup = "", a, b
		}
	}
	ofSnapshots := func(c *groupCase) {
		for i, m := range c.members {
			p, s := c.source(i).Policy, c.source(i).Schedules
			p.SnapshotSchedule, p.BackupSchedule, s.Snapshot, s.Backup, m.Schedules.MadeBy = p.BackupSchedule, "", s.Backup, nil, snapshots
		}
		c.subject.jobs[jobKey{snapshots, c.source(0).Id}] = c.subject.jobs[jobKey{backups, c.source(0).Id}]
	}
	for name, row := range map[string]struct {
		change func(*groupCase)
		steps  int
	}{
		"a schedule of snapshots":    {ofSnapshots, 2},
		"its volumes are available":  {func(c *groupCase) { ofSnapshots(c); c.down = "" }, 0},
		"no exception":               {func(*groupCase) {}, 2},
		"it may be a failover":       {func(c *groupCase) { c.skip(-1) }, 0},
		"a job has another snapshot": {func(c *groupCase) { c.source(1).Schedules.Backup.Running.SnapshotId = "" }, 1},
		"there is no group": {func(c *groupCase) {
			c.members[0].Source.Group, c.members[1].Source.Group, c.down = nil, nil, c.source(0).Id
		}, 1},
		"all are available":       {regroup("app", "app"), 0},
		"one is in another group": {regroup("app", "other"), 2},
		"all have left the group": {regroup("", ""), 2},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			for range 2 {
				w.addServed(1<<30, &metapb.Policy{BackupSchedule: "1h", ScheduleGroup: "app"})
			}
			w.runner.Metadata = endlessClones{w, func() {}}
			for _, d := range []time.Duration{time.Hour, pendingTimeout} {
				w.runner.round(t.Context())
				synctest.Wait()
				w.skip(d)
			}
			c, cancelled := newGroupCase(w), false
			c.subject.jobs[jobKey{backups, c.source(0).Id}] = &job{cancel: func() { cancelled = true }}
			c.down, c.subject.sweepAt = c.source(1).Id, w.now
			row.change(c)
			c.subject.abandonStuck(t.Context(), w.state.View(), w.now)
			if sweeps := c.subject.sweepAt.IsZero(); len(c.steps) != row.steps || cancelled != (row.steps > 0) || sweeps != cancelled {
				t.Errorf("%s: got the steps %v, want %d; cancelled: %t, sweeps: %t", name, c.steps, row.steps, cancelled, sweeps)
			}
		})
	}
}
