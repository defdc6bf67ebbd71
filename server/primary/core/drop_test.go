package core

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// A drop of the last of three replicas has verified and flushed the others.
func TestDropRules(t *testing.T) {
	const commits, waits, abandoned = "commits", "waits", "is abandoned"
	for name, row := range map[string]struct {
		change func(c *Core, kept, dropped *Replica)
		want   string
	}{
		"all is well":                       {func(*Core, *Replica, *Replica) {}, commits},
		"the dropped one is dead":           {func(_ *Core, _, dropped *Replica) { dropped.state = replicaUnreachable }, commits},
		"it is out, like a kept one":        {func(_ *Core, kept, dropped *Replica) { kept.record.In, dropped.record.In = false, false }, commits},
		"it is out, and a kept one is dead": {func(_ *Core, kept, dropped *Replica) { kept.state, dropped.record.In = replicaUnreachable, false }, abandoned},
		"it is the only one":                {func(c *Core, _, dropped *Replica) { c.groups.put(0, c.groups.setOf([]*Replica{dropped})) }, abandoned},
		"it is the only one of a later run": {func(c *Core, _, dropped *Replica) {
			c.groups.put(1, c.groups.setOf([]*Replica{dropped}))
			c.drops.groups = append(c.drops.groups, 1)
		}, abandoned},
		"a kept one is out":            {func(_ *Core, kept, _ *Replica) { kept.record.In = false }, abandoned},
		"a kept one is dead":           {func(_ *Core, kept, _ *Replica) { kept.state = replicaUnreachable }, abandoned},
		"a kept one is not reconciled": {func(_ *Core, kept, _ *Replica) { kept.reconciled = 0 }, abandoned},
		"a kept one is not flushed":    {func(_ *Core, kept, _ *Replica) { kept.sync.passed-- }, waits},
		"the verification goes on":     {func(c *Core, _, _ *Replica) { c.migration.phase = migrationVerifying }, waits},
		"a reconciliation is due":      {func(c *Core, _, _ *Replica) { c.reconciliation.due = true }, abandoned},
		"write-through is wanted":      {func(c *Core, _, _ *Replica) { c.info.WantsWriteThrough = true }, abandoned},
		"it is cancelled":              {func(c *Core, _, _ *Replica) { c.migration.cancelled = true }, abandoned},
		"it is cancelled too late":     {func(c *Core, _, _ *Replica) { c.migration.cancelled, c.commands.pending = true, new(command) }, commits},
	} {
		c := byHand(t, Move{}, []ExtentGroup{{Disks: []block.DiskID{numbered(1), numbered(2), numbered(3)}}}, 1, 2, 3).c
		replicas := c.groups.committed(0).replicas
		c.barrier.raised, c.barrier.number, c.reconciliation.due = true, 1, false
		for _, rep := range replicas {
			rep.state, rep.reconciled, rep.sync.passed = replicaLive, 1, 1
		}
		c.migration.phase, c.migration.from, c.drops.groups = migrationDropping, replicas[2], []block.GroupIndex{0}
		row.change(c, replicas[1], replicas[2])
		c.drops.abandonStaleDrop(c)
		got := waits
		if cmd, ok := c.drops.dropCommand(c); ok {
			if got = commits; cmd.Disk != numbered(3) || !slices.Equal(cmd.ExtentGroups, c.drops.groups) {
				t.Errorf("%s: the command is %+v", name, cmd)
			}
		} else if c.migration.phase == migrationIdle {
			got = abandoned
		}
		if got != row.want {
			t.Errorf("%s: the drop %s, want: %s", name, got, row.want)
		}
	}
}
