package cluster_test

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	nbdclient "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// staleStory is a cluster whose metadata is recovered from states that know too little.
type staleStory struct {
	*site
	n1, n2, n3, n4 *cluster.Server
	at             *cluster.Server // takes commands and connections
	backup         string
	oldToken       cluster.URIs
	seeds          map[string]map[int64]uint64 // of the noise in each volume's written MiBs, by offset
}

const staleGroup = 64 * mib

// Quorum recovery serves every volume with its newest data, however stale the metadata is.
func TestRecoveryFromStaleMetadata(t *testing.T) {
	t.Parallel()
	c := &staleStory{site: &site{rig.Start(t, siteSpec(3, rig.SmallestXFS))}, backup: filepath.Join(t.TempDir(), "metadata"), seeds: map[string]map[int64]uint64{}}
	c.n1, c.n2, c.n3, c.at = c.Servers[0], c.Servers[1], c.Servers[2], c.Servers[0]
	for _, step := range []func(*testing.T){
		c.outdateBackup, c.waitForNewDisk, c.serveAgain, c.decideAboutTheRest, c.acceptLoss, c.lostDisksReturn,
	} {
		step(t)
	}
}

// use attaches a volume for the duration of f.
func (c *staleStory) use(t *testing.T, name string, f func(*raw), flags ...string) {
	t.Helper()
	u, err := c.at.Attach(t.Context(), name, flags...)
	testkit.Check(t, err)
	conn := connect(t, c.at, u)
	f(conn)
	testkit.Check(t, conn.Close())
	cli(t, c.at, "detach", name)
}

func (c *staleStory) write(t *testing.T, name string, seed uint64, offsets ...int64) {
	t.Helper()
	if c.seeds[name] == nil {
		c.seeds[name] = map[int64]uint64{}
	}
	c.use(t, name, func(conn *raw) {
		for _, off := range offsets {
			writeNoise(t, conn, seed, off, off+mib)
			c.seeds[name][off] = seed
		}
	})
}

func (c *staleStory) verify(t *testing.T, name string) {
	t.Helper()
	t.Log("reading", name)
	c.use(t, name, func(conn *raw) {
		for off, seed := range c.seeds[name] {
			verifyNoise(t, conn, seed, off, off+mib)
		}
	}, "--read-only")
}

// awaitClosed waits until exactly these volumes, each given as NAME=STATE, are closed.
func (c *staleStory) awaitClosed(t *testing.T, want ...string) {
	t.Helper()
	var got []string
	defer func() {
		if t.Failed() {
			t.Log(got, cli(t, c.at, "recovery", "status"))
		}
	}()
	testkit.Eventually(t, time.Minute, "the closed volumes are "+strings.Join(want, " "), func() bool {
		var status struct {
			Closed []struct{ Name, State string }
		}
		testkit.Check(t, json.Unmarshal([]byte(cli(t, c.at, "recovery", "status", "-o", "json")), &status))
		got = nil
		for _, v := range status.Closed {
			name, _, renamed := strings.Cut(v.Name, ".")
			if renamed {
				name += ".old"
			}
			got = append(got, name+"="+v.State)
		}
		return strings.Join(got, " ") == strings.Join(want, " ")
	})
}

// awaitImage waits until a server's replica of a volume has the volume's data.
func (c *staleStory) awaitImage(t *testing.T, s *cluster.Server, name string) {
	t.Helper()
	var v struct{ ID string }
	testkit.Check(t, json.Unmarshal([]byte(cli(t, c.at, "volume", "show", name, "-o", "json")), &v))
	file, err := os.Open(filepath.Join(s.Disks[0], "volumes", v.ID, "head.img"))
	testkit.Check(t, err)
	defer file.Close()
	got := make([]byte, mib)
	for off, seed := range c.seeds[name] {
		testkit.Eventually(t, time.Minute, s.Node+" has the data of "+name, func() bool {
			_, err := file.ReadAt(got, off)
			return err == nil && bytes.Equal(got, noise(seed, off, mib))
		})
	}
}

// outdateBackup takes a metadata backup, and then changes everything that it says.
func (c *staleStory) outdateBackup(t *testing.T) {
	for _, name := range []string{"db", "blank", "empty", "deleted", "reused", "reverted"} {
		testkit.Check(t, c.at.CreateVolume(t.Context(), name, "128MiB", "--replicas", "3"))
	}
	for _, name := range []string{"db", "deleted", "reused", "reverted"} {
		c.write(t, name, 1, 0)
	}
	cli(t, c.at, "snapshot", "create", "reverted", "before")
	c.write(t, "reverted", 2, 0, staleGroup)
	var err error
	c.oldToken, err = c.at.Attach(t.Context(), "db")
	testkit.Check(t, err)
	cli(t, c.at, "metadata", "backup", c.backup)

	cli(t, c.at, "detach", "db")
	cli(t, c.at, "volume", "resize", "db", "--size", "192MiB")
	cli(t, c.at, "volume", "set", "db", "--iops", "5000")
	c.write(t, "db", 3, 2*staleGroup)
	c.write(t, "blank", 4, 0)
	cli(t, c.at, "volume", "delete", "deleted")
	cli(t, c.at, "volume", "delete", "reused")
	testkit.Check(t, c.at.PurgeDeleted(t.Context()))
	testkit.Check(t, c.at.CreateVolume(t.Context(), "reused", "64MiB", "--replicas", "3", "--block-size", "512"))
	c.write(t, "reused", 5, 0)
	cli(t, c.at, "snapshot", "create", "db", "later")
	cli(t, c.at, "snapshot", "revert", "reverted", "before", "--yes", "reverted")
	c.seeds["reverted"], c.seeds["before"], c.seeds["later"] = map[int64]uint64{0: 1}, map[int64]uint64{0: 1}, map[int64]uint64{0: 1, 2 * staleGroup: 3}

	c.n4 = c.Add(t)
	cli(t, c.at, "node", "drain", "n1", "--wait")
	c.AwaitVoters(t)
	c.n3.Kill()
	c.write(t, "db", 6, 0, staleGroup)
	for _, s := range c.Servers {
		wipeData(t, s)
	}
}

// waitForNewDisk recovers without the server that joined after the backup.
func (c *staleStory) waitForNewDisk(t *testing.T) {
	recoverMetadata(t, c.n1, "--from", c.backup, "--node", "n1")
	rejoinEpoch(t, c.n3, c.n1)
	rejoinEpoch(t, c.n2, c.n1)
	c.awaitClosed(t, "before=waiting", "blank=waiting", "db=waiting", "deleted=gone", "empty=blank", "later=waiting",
		"reused=waiting", "reused.old=gone", "reverted=waiting")
	mentions(t, cli(t, c.at, "volume", "show", "db"), "quorum recovery keeps it closed")
	mentions(t, cliRefuses(t, c.at, 1, "recovery", "accept-loss", "db", "--yes", "db"), "192MiB at offset 0", "--disk "+firstDiskID(t, c.n4))
}

func (c *staleStory) serveAgain(t *testing.T) {
	rejoinEpoch(t, c.n4, c.n1)
	c.awaitClosed(t, "deleted=gone", "empty=blank", "reused.old=gone")
	for _, name := range []string{"db", "blank", "reused", "reverted", "before", "later"} {
		c.verify(t, name)
	}
	c.use(t, "reverted", func(conn *raw) {
		got := page('x')
		if testkit.Check(t, conn.read(staleGroup, got)); !bytes.Equal(got, page(0)) {
			t.Error("the recovery brought back data that a revert had discarded")
		}
	})
	c.awaitImage(t, c.n3, "db")
	mentions(t, cli(t, c.at, "volume", "show", "db", "-o", "json"), "201326592", "5000")
	mentions(t, cli(t, c.at, "volume", "show", "reused", "-o", "json"), `"block_size": 512`)
	mentions(t, cli(t, c.at, "snapshot", "list", "--volume", "db"), "later")
	target := nbdclient.Target{Network: "tcp", Address: portAddress(c.n2, c.n2.Ports.NBD), Export: c.oldToken.Export(), TLS: dialAs(c.n2)}
	if conn, err := nbdclient.Dial(t.Context(), target, nbdclient.Config{}); err == nil {
		conn.Abort()
		t.Error("the recovery revived a revoked attachment token")
	}
}

func (c *staleStory) decideAboutTheRest(t *testing.T) {
	mentions(t, cliRefuses(t, c.at, 1, "recovery", "accept-loss", "deleted", "--yes", "deleted"), "or delete it")
	mentions(t, cliRefuses(t, c.at, 1, "recovery", "accept-loss", "empty", "--yes", "db"), "nothing was changed")
	mentions(t, cliRefuses(t, c.at, 1, "recovery", "accept-loss", "empty"), "--yes NAME")
	cli(t, c.at, "recovery", "accept-loss", "empty", "--yes", "empty")
	asAdvised(t, c.at, cli(t, c.at, "volume", "show", "deleted"), "volume delete")
	c.write(t, "empty", 7, 0)
	c.awaitClosed(t, "reused.old=gone")
}

// acceptLoss recovers from a stale survivor, without the disks that have the newest writes.
func (c *staleStory) acceptLoss(t *testing.T) {
	c.AwaitVoters(t)
	c.n3.Kill()
	c.use(t, "db", func(conn *raw) { writeNoise(t, conn, 8, 0, 2*mib) })
	for _, s := range []*cluster.Server{c.n1, c.n2, c.n4} {
		wipeData(t, s)
	}
	c.at = c.n3
	recoverMetadata(t, c.n3)
	lost := firstDiskID(t, c.n2)[:8] + "," + firstDiskID(t, c.n4)
	testkit.Eventually(t, time.Minute, "the survivor's disk is inventoried", func() bool {
		return strings.Contains(cli(t, c.at, "recovery", "status"), "do not prove 192MiB")
	})
	asAdvised(t, c.at, cli(t, c.at, "volume", "show", "db"), "recovery accept-loss", "--yes", "db")
	c.verify(t, "db")
	cli(t, c.at, "recovery", "accept-loss", "--all", "--disk", lost+","+firstDiskID(t, c.n1), "--yes", "all")
	c.awaitClosed(t, "reused.old=waiting")
}

func (c *staleStory) lostDisksReturn(t *testing.T) {
	rejoinEpoch(t, c.n2, c.n3)
	rejoinEpoch(t, c.n4, c.n3)
	c.awaitImage(t, c.n2, "db")
	c.awaitImage(t, c.n4, "db")
	c.write(t, "db", 9, staleGroup)
	c.verify(t, "db")
}

// firstDiskID works while the server is down.
func firstDiskID(t *testing.T, s *cluster.Server) string {
	t.Helper()
	id, err := image.Probe(vfs.OS{}, s.Disks[0])
	testkit.Check(t, err)
	return id.Disk.String()
}
