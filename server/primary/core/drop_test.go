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
		change func(c *Core, kept, dropped *Copy)
		want   string
	}{
		"all is well":                       {func(*Core, *Copy, *Copy) {}, commits},
		"the dropped one is dead":           {func(_ *Core, _, dropped *Copy) { dropped.state = replicaUnreachable }, commits},
		"it is out, like a kept one":        {func(_ *Core, kept, dropped *Copy) { kept.membership.In, dropped.membership.In = false, false }, commits},
		"it is out, and a kept one is dead": {func(_ *Core, kept, dropped *Copy) { kept.state, dropped.membership.In = replicaUnreachable, false }, abandoned},
		"it is the only one":                {func(c *Core, _, dropped *Copy) { c.runs.put(0, c.runs.setOf([]*Copy{dropped})) }, abandoned},
		"it is the only one of a later run": {func(c *Core, _, dropped *Copy) {
			c.runs.put(1, c.runs.setOf([]*Copy{dropped}))
			c.drops.runs = append(c.drops.runs, 1)
		}, abandoned},
		"a kept one is out":            {func(_ *Core, kept, _ *Copy) { kept.membership.In = false }, abandoned},
		"a kept one is dead":           {func(_ *Core, kept, _ *Copy) { kept.state = replicaUnreachable }, abandoned},
		"a kept one is not reconciled": {func(_ *Core, kept, _ *Copy) { kept.reconciled = 0 }, abandoned},
		"a kept one is not flushed":    {func(_ *Core, kept, _ *Copy) { kept.sync.passed-- }, waits},
		"the verification goes on":     {func(c *Core, _, _ *Copy) { c.migration.phase = migrationVerifying }, waits},
		"a reconciliation is due":      {func(c *Core, _, _ *Copy) { c.reconciliation.due = true }, abandoned},
		"write-through is wanted":      {func(c *Core, _, _ *Copy) { c.info.WantsWriteThrough = true }, abandoned},
		"it is cancelled":              {func(c *Core, _, _ *Copy) { c.migration.cancelled = true }, abandoned},
		"it is cancelled too late":     {func(c *Core, _, _ *Copy) { c.migration.cancelled, c.commands.pending = true, new(command) }, commits},
	} {
		c := byHand(t, Move{}, []Run{{Disks: []block.DiskID{numbered(1), numbered(2), numbered(3)}}}, 1, 2, 3).c
		replicas := c.runs.committed(0).replicas
		c.barrier.raised, c.barrier.number, c.reconciliation.due = true, 1, false
		for _, cp := range replicas {
			cp.state, cp.reconciled, cp.sync.passed = replicaLive, 1, 1
		}
		c.migration.phase, c.migration.from, c.drops.runs = migrationDropping, replicas[2], []block.RunIndex{0}
		row.change(c, replicas[1], replicas[2])
		c.drops.abandonStaleDrop(c)
		got := waits
		if cmd, ok := c.drops.dropCommand(c); ok {
			if got = commits; cmd.Disk != numbered(3) || !slices.Equal(cmd.Runs, c.drops.runs) {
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
