package compat

import (
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// A drain that the upgrade interrupts finishes, and the release's volumes can then change their
// policy. Drains also work between the newest release and the new binary.
func TestMovesAcrossAnUpgrade(t *testing.T) {
	eachReleaseInParallel(t, func(t *testing.T, released *build) {
		random, c := seeded(t), newCluster(t, released, "--extent-size", fmt.Sprint(extentSize))
		n1, n2, n3 := c.servers[0], c.servers[1], c.servers[2]
		v := c.create(t, "pair", "--replicas", "2")
		v.write(t, n1, random, volumeSize)
		family := []*volume{v, v.snapshot(t, "snapshot")}
		v.write(t, n1, random, groupSize)

		// Each drain leaves one possible target. The replica that stays is the primary.
		steps := [][2]*cluster.Server{{n2, n1}}
		if released == newest {
			c.upgrade(t, n1)
			steps = [][2]*cluster.Server{{n3, n1}, {n2, n3}, {n1, n3}, {n2, n1}}
		}
		for _, step := range steps {
			drained, nextPrimary := step[0], step[1]
			testkit.Check(t, c.try(t, "node", "drain", drained.Node))
			c.finishDrain(t, drained, family)
			v.move(t, nextPrimary)
		}

		if released == newest {
			c.upgrade(t, n3)
		}
		testkit.Check(t, n2.Stop())
		testkit.Succeeds(t, timeout, func() error { return c.try(t, "node", "drain", n3.Node) })
		if released == newest {
			c.startCurrent(t, n2)
		} else {
			c.stopAndUpgrade(t)
		}
		c.finishDrain(t, n3, family)

		family = append(family, v.snapshot(t, "logged"))
		v.requireSnapshot(t, released.snapshotForm(t))
		v.requireSnapshot(t, loggedImage)
		v.write(t, n1, random, volumeSize)
		testkit.Check(t, c.try(t, "node", "drain", n1.Node))
		c.finishDrain(t, n1, family)

		_, err := n1.CLI(bounded(t), "volume", "set", v.name, "--replicas", "3")
		testkit.Check(t, err)
		for _, v := range family {
			testkit.Succeeds(t, timeout, func() error {
				if n := v.state(t).GetVolume().GetPolicy().GetReplicas(); n != 3 {
					return fmt.Errorf("%s has %d replicas, want 3", v.name, n)
				}
				return nil
			})
			v.verify(t)
		}
	})
}

// finishDrain waits until the volumes have left a server, verifies them, and ends the drain.
func (c *testCluster) finishDrain(t *testing.T, drained *cluster.Server, volumes []*volume) {
	t.Helper()
	for _, v := range volumes {
		testkit.Succeeds(t, timeout, func() error {
			if slices.Contains(v.waitInSync(t), drained) {
				return fmt.Errorf("%s is still on %s", v.name, drained.Node)
			}
			return nil
		})
		v.verify(t)
	}
	testkit.Check(t, c.try(t, "node", "drain", drained.Node, "--undo"))
}
