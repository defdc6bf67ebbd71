// Package crowd is the load that engages a server's event loops and trunks: many volumes with one
// primary, each with a shallow queue of small requests. See nbd/LOOPS.md.
package crowd

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	volumes = 24 // enough to crowd a server, and to share two loops
	// Written is the length of the range at the start of each volume that its writer overwrites.
	Written = 32 * rig.BlockSize
)

// WithLoops returns the Overrides of three servers that use up to n event loops on any machine.
func WithLoops(n int) []cluster.Options {
	return slices.Repeat([]cluster.Options{{Env: []string{fmt.Sprint("GOMAXPROCS=", 4*n)}}}, 3)
}

// Volume is one volume of a Crowd.
type Volume struct {
	Name   string
	Client *client.Client

	id     string
	writer *rig.Writer
}

// Crowd is a set of busy volumes, each with a replica on the first disk of three servers.
type Crowd struct {
	Volumes []Volume

	cluster *rig.Cluster
}

// Start creates the volumes with the first server as their primary, and returns when every block
// below Written is allocated. Each block is verified before it is overwritten, and every second
// volume writes with FUA.
func Start(t testing.TB, c *rig.Cluster, open func(testing.TB, cluster.URIs) *client.Client) *Crowd {
	t.Helper()
	crowd, primary := &Crowd{cluster: c}, c.Servers[0]
	for i := range volumes {
		name := fmt.Sprint("crowd", i)
		uris, err := primary.Volume(t.Context(), name, "1MiB", "--replicas", "3", "--rack", primary.Rack)
		testkit.Check(t, err)
		conn := open(t, uris)
		testkit.Check(t, conn.WriteDurable(bytes.Repeat([]byte{1}, Written), 0))
		crowd.Volumes = append(crowd.Volumes, Volume{Name: name, Client: conn, id: uris.VolumeID()})
	}
	crowd.MoveTo(t, primary)
	for i, v := range crowd.Volumes {
		load := rig.Load{Offsets: rig.Scatter(0, Written, Written/rig.BlockSize), Depth: 2, Durable: i%2 == 0, ReadBack: true}
		crowd.Volumes[i].writer = rig.StartWriter(t, v.Client, load)
	}
	return crowd
}

// MoveTo pins every volume's primary to s, so that the balancer does not disperse the crowd. It
// retries, because a busy machine can mark a replica out briefly.
func (c *Crowd) MoveTo(t testing.TB, s *cluster.Server) {
	t.Helper()
	for _, v := range c.Volumes {
		testkit.Succeeds(t, timeout, func() error {
			_, err := s.CLI(t.Context(), "volume", "move", v.Name, "--to", s.Node)
			return err
		})
	}
}

// Advance waits until every volume has had one more write for each of its blocks.
func (c *Crowd) Advance(t testing.TB) {
	t.Helper()
	for i, before := range c.writes() {
		w := c.Volumes[i].writer
		w.Await(t, before+Written/rig.BlockSize-w.Progress().Writes)
	}
}

func (c *Crowd) writes() (counts []int64) {
	for _, v := range c.Volumes {
		counts = append(counts, v.writer.Progress().Writes)
	}
	return counts
}

// AwaitInSync waits until every volume has exactly n replicas in sync.
func (c *Crowd) AwaitInSync(t testing.TB, n int) {
	t.Helper()
	for _, v := range c.Volumes {
		c.cluster.AwaitInSync(t, v.Name, n)
	}
}

// Stop ends the load, and checks that every replica holds the acknowledged writes.
func (c *Crowd) Stop(t testing.TB) {
	t.Helper()
	for _, v := range c.Volumes {
		v.writer.Stop(t)
		testkit.Check(t, v.Client.Flush())
	}
	c.AwaitInSync(t, 3)
	for _, v := range c.Volumes {
		c.CheckReplicas(t, v.id, Read(t, v.Client))
	}
}

// Read returns the whole content of an export.
func Read(t testing.TB, conn *client.Client) []byte {
	t.Helper()
	data := make([]byte, conn.Export().Size)
	_, err := conn.ReadAt(data, 0)
	testkit.Check(t, err)
	return data
}

// CheckReplicas compares each server's image of a volume or snapshot with want.
func (c *Crowd) CheckReplicas(t testing.TB, id string, want []byte) {
	t.Helper()
	for _, s := range c.cluster.Servers {
		got := make([]byte, len(want))
		if err := rig.ReadReplica(s.Disks[0], id, got, 0); err != nil || !bytes.Equal(got, want) {
			t.Errorf("the replica of %s on %s differs from what the client read; error: %v", id, s.Node, err)
		}
	}
}
