package cluster_test

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// In these tests the clients keep ten seconds of the bottleneck's work in flight. The primary's link
// carries each write twice, and so 6 MiB of them per second.

func TestFullLinks(t *testing.T) {
	saturate(t, func(c *saturated) {
		c.add(t, 12, 8*mib, c.Servers[0], c.Servers[0])
		before := c.settle(t)
		c.slowLinks(t)
		before.endures(t, bulk(5), overload)
	})
}

// The link into n2 carries both the relay's replies and its replicas' writes.
func TestFullLinksThroughRelay(t *testing.T) {
	saturate(t, func(c *saturated) {
		c.add(t, 6, 12*mib, c.Servers[0], c.Servers[1])
		before := c.settle(t)
		c.slowLinks(t)
		before.endures(t, bulk(10), overload)
	})
}

// Only n3 is slow. It holds up the volumes of both other servers, but it makes progress.
func TestFullLinkOfOneServer(t *testing.T) {
	saturate(t, func(c *saturated) {
		for _, s := range c.Servers[:2] {
			c.add(t, 3, 12*mib, s, s)
		}
		before := c.settle(t)
		testkit.Check(t, c.Servers[2].In.Limit(slowLink/2))
		before.endures(t, bulk(10), overload)
	})
}

// Every server is a primary, and one relays.
func TestFullDisks(t *testing.T) {
	saturate(t, func(c *saturated) {
		for _, s := range c.Servers {
			c.add(t, 2, 12*mib, s, s)
		}
		c.add(t, 2, 12*mib, c.Servers[0], c.Servers[1])
		before := c.settle(t)
		c.slowDisks(t)
		before.endures(t, bulk(10), overload)
	})
}

func TestReadsBesideBulkWrite(t *testing.T) {
	saturate(t, func(c *saturated) { c.readBesideBulkWrite(t, c.slowLinks) })
}

func TestReadsBesideBulkWriteToOneSlowServer(t *testing.T) {
	saturate(t, func(c *saturated) {
		c.readBesideBulkWrite(t, func(t *testing.T) { testkit.Check(t, c.Servers[2].In.Limit(slowLink/2)) })
	})
}

// readBesideBulkWrite opens connections and reads, while another client writes to the same volume
// for as long as that takes. The reads must therefore not wait for the writer's end.
func (c *saturated) readBesideBulkWrite(t *testing.T, slowDown func(*testing.T)) {
	c.add(t, 1, 33*mib, c.Servers[0], c.Servers[0])
	before, v := c.settle(t), c.volumes[0]
	slowDown(t)
	visit := func() error {
		conn, err := v.dial(t, v.primary)
		if err != nil {
			return err
		}
		defer conn.Abort()
		p := make([]byte, rig.BlockSize)
		if _, err = conn.ReadAt(p, v.size-rig.BlockSize); err == nil && !bytes.Equal(p, noise(1, 0, len(p))) {
			err = errors.New("wrong data")
		}
		return err
	}
	before.endures(t, bulk(32), func() {
		v.writer.Await(t, 8) // the link's queue is full, and the last lease has expired
		var slowest time.Duration
		for end := time.Now().Add(overloadLasts()); time.Now().Before(end); v.writer.Await(t, 1) {
			began, done := time.Now(), make(chan error, 1)
			go func() { done <- visit() }()
			select {
			case err := <-done:
				testkit.Check(t, err)
			case <-time.After(30 * time.Second):
				t.Error("a new connection and its first read wait for the writer")
				return
			}
			slowest = max(slowest, time.Since(began))
		}
		t.Logf("the slowest connection and read took %v", slowest)
	})
}
