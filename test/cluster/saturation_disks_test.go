package cluster_test

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// In these tests all disks are equally slow, so giving one up for another gains nothing.

func smallWrites() rig.Load {
	return rig.Load{Offsets: rig.Scatter(0, 4*mib, 64), Size: rig.BlockSize, Rate: 20, Durable: true}
}

// addEverywhere gives each server one volume as its primary.
func (c *saturated) addEverywhere(t *testing.T) calm {
	for _, s := range c.Servers {
		c.add(t, 1, 8*mib, s, s)
	}
	return c.settle(t)
}

// awaitWrites waits until every volume has had n more writes.
func (c *saturated) awaitWrites(t *testing.T, n int64) {
	for _, v := range c.volumes {
		v.writer.Await(t, n)
	}
}

// Opening seals every replica, which waits in its disk's queue several times.
func TestAttachOnBusyDisks(t *testing.T) {
	saturate(t, func(c *saturated) {
		n1 := c.Servers[0]
		c.add(t, 1, 8*mib, n1, n1)
		c.settle(t)
		v := c.volumes[0]
		testkit.Check(t, v.conn.Close())
		cli(t, n1, "detach", v.name)
		before := len(c.upsets(t))
		c.occupyDisks(t, 3*time.Second)

		began := time.Now()
		v.uris = testkit.Must(n1.Attach(t.Context(), v.name, "--timeout", longestWait.String()))
		// A server refuses a connection that has waited long, and a device then tries again.
		testkit.Succeeds(t, longestWait, func() (err error) {
			v.conn, err = v.dial(t, n1)
			return err
		})
		testkit.Check(t, v.conn.WriteDurable(noise(2, 0, rig.BlockSize), 0))
		t.Logf("the first write ended after %v", time.Since(began))
		c.relieve(t)
		c.startLoad(t, smallWrites())
		c.awaitWrites(t, 1)
		c.drain(t)
		if events := c.upsets(t)[before:]; len(events) > 1 || len(events) == 1 && events[0].Type != metadata.PrimaryGranted {
			t.Errorf("want only the first grant, got %+v", events)
		}
		c.verify(t, c.Servers...)
	})
}

// The queues are longer than the time after which a disk without progress counts as hung.
func TestWritesOnBusyDisks(t *testing.T) {
	saturate(t, func(c *saturated) {
		before := c.addEverywhere(t)
		c.occupyDisks(t, 5*time.Second)
		before.endures(t, smallWrites(), overload)
	})
}

// Each server finds its disk hung and closes its links, but no replica is worse than another.
func TestAllDisksStall(t *testing.T) {
	saturate(t, func(c *saturated) {
		before := c.addEverywhere(t)
		before.open = nil
		before.endures(t, smallWrites(), func() {
			c.awaitWrites(t, 5)
			for _, d := range c.disks {
				testkit.Check(t, d.Hang())
			}
			time.Sleep(8 * time.Second)
			c.relieve(t)
			c.awaitWrites(t, 20)
		})
	})
}

func TestAllFlushesSlow(t *testing.T) {
	saturate(t, func(c *saturated) {
		before := c.addEverywhere(t)
		c.paceDisks(loopdisk.Pace{Flush: 2 * time.Second})
		before.endures(t, smallWrites(), overload)
	})
}
