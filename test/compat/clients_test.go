package compat

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/compat/internal/surface"
)

// The released CLI and CSI controller run against released servers, which gives the expected
// results. Then the clients of both builds must get those results during and after an upgrade.
func TestClients(t *testing.T) {
	inParallel(t, []*build{newest}, func(t *testing.T, released *build) {
		words := parameterWords(t, released)
		c := newCluster(t, released, "--default-replicas", "1") // so that access=rack is possible
		parameters := c.startController(t, released).discoverParameters(t, words)
		cli, csi, metrics := c.observeCLI(t, released), c.observeCSI(t, released, parameters), c.observeMetrics(t)
		compareClients := func(servers string) {
			for _, b := range []*build{released, current} {
				t.Run(b.name+" CLI, "+servers, func(t *testing.T) {
					compare(t, cli, c.observeCLI(t, b), "`gabion volume show db -o json` $.members[].state=in", "`gabion events -o json` $.type=Attached")
				})
				t.Run(b.name+" CSI, "+servers, func(t *testing.T) {
					compare(t, csi, c.observeCSI(t, b, parameters), "StorageClass blockSize=512 $.block_size=512", "metric gabion_csi_calls_total")
				})
			}
		}
		c.upgrade(t, c.servers[0])
		compareClients("mixed servers")
		c.upgrade(t, c.servers[1])
		c.upgrade(t, c.servers[2])
		c.waitCurrentLevel(t)
		compareClients("upgraded servers")
		t.Run("metrics", func(t *testing.T) {
			compare(t, metrics, c.observeMetrics(t), `metric gabion_volume_bytes_total{op="write"}`, "metric gabion_disk_volume_bytes")
		})
	})
}

// observeMetrics scrapes all servers while a client is connected: an idle volume need not have
// any series.
func (c *testCluster) observeMetrics(t *testing.T) surface.Surface {
	v := c.create(t, "metrics", "--replicas", "3")
	conn, data := v.dial(t, c.servers[0]), make([]byte, blockSize)
	testkit.Check(t, errors.Join(conn.WriteDurable(data, 0), conn.Zero(blockSize, blockSize, true), conn.Trim(blockSize, blockSize), conn.Flush()))
	_, err := conn.ReadAt(data, 0)
	testkit.Check(t, err)
	_, err = conn.BlockStatus(0, blockSize)
	testkit.Check(t, err)
	testkit.Succeeds(t, timeout, func() error {
		for _, place := range v.state(t).GetPlaces() {
			if place.GetUsed() > 0 {
				return nil
			}
		}
		return errors.New("no server reports the volume's disk usage")
	})
	s := surface.Surface{}
	for _, server := range c.servers {
		testkit.Check(t, s.AddScrape(scrape(t, server)))
	}
	testkit.Check(t, errors.Join(conn.Close(), c.try(t, "detach", v.name), c.try(t, "volume", "delete", v.name)))
	return s
}
