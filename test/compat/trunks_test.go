package compat

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/crowd"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Many shallow queues run in a cluster where n1 has the newest release, first as their primary and
// then as a secondary. The test is not parallel, because its load takes all the CPU time of a small
// machine.
func TestTrunksBesideARelease(t *testing.T) {
	spec := rig.Spec{Binary: current.binary.get(t), Overrides: crowd.WithLoops(1)}
	spec.Overrides[0].Binary = newest.binary.get(t)
	c := rig.Start(t, spec)
	released, n2, n3 := c.Servers[0], c.Servers[1], c.Servers[2]
	load := crowd.Start(t, c, c.Follow)
	load.Advance(t)
	load.AwaitTrunks(t, n2, n3)
	load.MoveTo(t, n2)
	load.AwaitTrunks(t, n3)
	load.AwaitTrunks(t, released)
	load.MoveTo(t, released) // it now reads what it stored as a secondary
	load.Advance(t)
	load.Stop(t)
	events, err := released.CLI(bounded(t), "events")
	testkit.Check(t, err)
	if strings.Contains(events, "MemberLeft") {
		t.Errorf("a replica was marked out:\n%s", events)
	}
}
