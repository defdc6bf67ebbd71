package cluster_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/replica/link"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// tried is a three-rack cluster that undergoes a series of faults.
type tried struct{ *racks }

// Known bug patterns for clusters with replicated volumes. Each step starts from the state that the
// previous one left.
func TestFieldCasesOfACluster(t *testing.T) {
	t.Parallel() // it mostly waits: for votes, and for servers to count as down
	if !ownNetwork(t) {
		return
	}
	c := &tried{startWithVolume(t, "24MiB", partitionable(ownLogDisk(t), ownLogDisk(t), ownLogDisk(t)))}
	inOrder(t, []step{
		{"B142: holes stay holes in every copy", c.holes},
		{"H71: a volume is deleted while a copy of it is away", c.deleted},
		{"B137: a disk is full, and has room again", c.fullDisk},
		{"B147: strangers where copies are reached", c.strangers},
		{"B131: a voter is cut off", c.cutOff},
		{"B124, H79: the log disk of the leader hangs", c.hangingLog},
		{"B124: the log disk of the leader is full", c.fullLog},
		{"B148: all are killed and start in any order", c.allKilled},
		{"B129: all addresses change", c.move},
		{"B130: a server is sent to another cluster", c.misled},
		{"B144: a disk comes to a server of another name", c.renamed},
	})
}

// ownLogDisk gives a server's metadata a disk of its own, which can be full, hang, or lose what was
// not synced.
func ownLogDisk(t *testing.T) (o cluster.Options) {
	t.Helper()
	o.Dir = tempDir(t)
	data := filepath.Join(rig.Mount(t, "ext4", 64*mib), "data")
	testkit.Check(t, errors.Join(os.Mkdir(data, 0o700), os.Symlink(data, filepath.Join(o.Dir, "data"))))
	return o
}

// volume creates a volume whose primary is the first server.
func (c *tried) volume(t *testing.T, name, size string, replicas int) cluster.URIs {
	t.Helper()
	return volume(t, c.Servers[0], name, size, "--replicas", fmt.Sprint(replicas), "--rack", "r1", "--durability", "flush")
}

// sprinkle writes one block every 64 KiB.
func sprinkle(t *testing.T, r *raw, size int64) {
	t.Helper()
	for off := int64(0); off < size; off += 64 << 10 {
		testkit.Check(t, r.write(off, bytes.Repeat([]byte{byte(off>>16) | 1}, 4096)))
	}
	testkit.Check(t, r.flush())
}

func (c *tried) holes(t *testing.T) {
	const size, data = 32 * mib, 32 * mib / 16
	u := c.volume(t, "holes", "64MiB", 3)
	r := connect(t, c.Servers[0], u)
	image := func(i int) int64 {
		return used(t, filepath.Join(c.Servers[i].Disks[0], "volumes", u.VolumeID(), "head.img"))
	}
	sprinkle(t, r, size)
	for i := range c.Servers {
		if n := image(i); n > data*3/2 {
			t.Errorf("%d bytes of data use %d on n%d", data, n, i+1)
		}
	}
	before := c.left()
	c.Servers[2].Kill()
	testkit.Check(t, r.trim(0, size/2))
	sprinkle(t, r, size/4)
	testkit.Eventually(t, time.Minute, "the copy is out", func() bool { return c.left() > before })
	ready(t, c.Servers[2])
	c.equal(t, u)
	if here, there := image(0), image(2); there > here*11/10 {
		t.Errorf("the copy that caught up uses %d bytes, the others %d", there, here)
	}
	testkit.Check(t, r.trim(0, size))
	for i := range c.Servers {
		if n := image(i); n > 64<<10 {
			t.Errorf("after the trim %d bytes are used on n%d", n, i+1)
		}
	}
}

// deleted checks that a disk that was unreachable removes only the deleted volumes.
func (c *tried) deleted(t *testing.T) {
	n1, n3 := c.Servers[0], c.Servers[2]
	u := c.volume(t, "gone", "64MiB", 3)
	r := connect(t, n1, u)
	sprinkle(t, r, 4*mib)
	testkit.Check(t, r.Close())
	copyOn := func(s *cluster.Server) string { return filepath.Join(s.Disks[0], "volumes", u.VolumeID()) }
	if _, err := os.Stat(copyOn(n3)); err != nil {
		t.Fatal(err)
	}
	n3.Kill()
	cli(t, n1, "detach", "gone")
	cli(t, n1, "volume", "delete", "gone")
	testkit.Check(t, n1.PurgeDeleted(t.Context()))
	ready(t, n3)
	for _, s := range c.Servers {
		testkit.Eventually(t, time.Minute, "its files are gone on "+s.Node, func() bool {
			_, err := os.Stat(copyOn(s))
			return errors.Is(err, os.ErrNotExist)
		})
	}
	use(t, connect(t, n1, c.uris))
	c.equal(t, c.uris)
	c.identical(t)
}

// equal waits until all three replicas of a volume are in sync.
func (c *tried) equal(t *testing.T, u cluster.URIs) {
	t.Helper()
	testkit.Eventually(t, 2*time.Minute, "every copy counts", func() bool {
		return metric(t, c.Servers[0], "gabion_volume_members", `state="in"`, fmt.Sprintf("volume_id=%q", u.VolumeID())) == 3
	})
}

// fullDisk checks that new extent groups avoid a full disk. A volume that needs the disk starts with
// that replica out, and resyncs it once the disk has space.
func (c *tried) fullDisk(t *testing.T) {
	n1, n2 := c.Servers[0], c.Servers[1]
	three := c.volume(t, "three", "64MiB", 3)
	stuff(t, n2.Disks[0])
	full := func() bool { return strings.Contains(cli(t, n1, "disk", "list"), "full") }
	testkit.Eventually(t, 10*time.Second, "the cell knows that the disk is full", full)
	two := connect(t, n1, c.volume(t, "two", "64MiB", 2))
	use(t, two)
	var shown struct {
		Members []struct{ Node string }
	}
	testkit.Check(t, json.Unmarshal([]byte(cli(t, n1, "volume", "show", "two", "-o", "json")), &shown))
	if len(shown.Members) != 2 || slices.ContainsFunc(shown.Members, func(m struct{ Node string }) bool { return m.Node == n2.Node }) {
		t.Errorf("the copies are on %v", shown.Members)
	}
	use(t, connect(t, n1, three))
	mentions(t, cli(t, n1, "volume", "show", "three"), "degraded", "resyncs when the disk has room")
	testkit.Check(t, os.Remove(ballast(n2.Disks[0])))
	c.equal(t, three)
	(&racks{c.Cluster, three}).identical(t)
	for _, name := range []string{"two", "three", "holes"} {
		cli(t, n1, "detach", name)
		cli(t, n1, "volume", "delete", name)
	}
}

// strangers checks that a peer that is not a primary of this cluster gets no data and blocks no
// other connection.
func (c *tried) strangers(t *testing.T) {
	n1, n2 := c.Servers[0], c.Servers[1]
	r := connect(t, n1, c.uris)
	use(t, r)
	left := c.left()
	id, err := block.ParseUUID(c.uris.VolumeID())
	testkit.Check(t, err)
	address := net.JoinHostPort(n2.Host(), strconv.Itoa(n2.Ports.Replica))
	for range 20 {
		hello := link.Hello{
			Cluster: block.ClusterID{UUID: block.NewUUID()}, Disk: block.DiskID{UUID: block.NewUUID()}, Volume: block.VolumeID{UUID: id}, Name: "v", Size: 24 * mib,
		}
		if client, err := new(link.Dialer).Dial(t.Context(), address, hello); !errors.Is(err, block.ErrPrecondition) {
			t.Fatalf("a primary of another cell: %v, %v", client, err)
		}
		for _, say := range []string{"GET / HTTP/1.1\r\n\r\n", "GABNLINK\xff\xff\xff\xff", string(make([]byte, 4096))} {
			stranger, err := net.Dial("tcp", address)
			testkit.Check(t, err)
			_, _ = stranger.Write([]byte(say))
			defer stranger.Close()
		}
		use(t, r)
	}
	if c.left() != left {
		t.Error("a copy was taken out")
	}
}
