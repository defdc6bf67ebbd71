package cluster_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Any server accepts a session for any volume, even with no replica or a stale one. A connection
// still ends if the server that the client is connected to dies.
func TestAnyServerTakesASession(t *testing.T) {
	t.Parallel()
	r := startWithVolume(t, "64MiB", rig.Spec{})
	bare := r.AddUnlisted(t, cluster.Options{Disks: []string{}})
	first := connect(t, r.Servers[0], r.uris) // which takes the volume
	inOrder(t, []step{
		{"foreign programs, at a server without a copy", func(t *testing.T) { foreign(t, bare, r.uris) }},
		{"a copy that is behind", func(t *testing.T) { r.behind(t, first) }},
		{"the relaying server dies", func(t *testing.T) { r.relayDies(t, bare) }},
		{"the volume's server dies", func(t *testing.T) { r.primaryDies(t) }},
	})
}

func at(s *cluster.Server, u cluster.URIs) string {
	return fmt.Sprintf("nbd://127.0.0.1:%d/%s", s.Ports.NBD, u.Export())
}

func foreign(t *testing.T, s *cluster.Server, u cluster.URIs) {
	testkit.Need(t, "fio", "nbdcopy", "qemu-img")
	uri, dir := at(s, u), t.TempDir()
	system(t, "fio", "--aux-path="+dir, "--name=verify", "--ioengine=nbd", "--uri="+uri, "--size=64m", "--bsrange=4k-256k", "--blockalign=4k", "--rw=randwrite",
		"--iodepth=32", "--fsync=64", "--verify=crc32c", "--verify_fatal=1", "--do_verify=1")
	there, back := filepath.Join(dir, "there"), filepath.Join(dir, "back")
	want := bytes.Repeat(page(7), 64<<20/4096)
	clear(want[8<<20 : 24<<20])
	testkit.Check(t, os.WriteFile(there, want, 0o600))
	system(t, "nbdcopy", "--connections=4", there, uri)
	system(t, "qemu-img", "convert", "-O", "raw", uri, back)
	if got, err := os.ReadFile(back); err != nil || !bytes.Equal(got, want) {
		t.Errorf("what nbdcopy wrote, qemu-img does not read: %v", err)
	}
}

// behind writes while a server is down and reads there as soon as it is back.
func (r *racks) behind(t *testing.T, first *raw) {
	r.whole(t)
	r.Servers[1].Kill()
	for i := range int64(64) {
		testkit.Check(t, first.write(i<<20, page(byte(i))))
	}
	ready(t, r.Servers[1])
	c := connect(t, r.Servers[1], r.uris)
	p := make([]byte, 4096)
	for i := range int64(64) {
		if err := c.read(i<<20, p); err != nil || !bytes.Equal(p, page(byte(i))) {
			t.Fatalf("block %d reads %x, %v", i, p[:4], err)
		}
	}
}

func (r *racks) relayDies(t *testing.T, bare *cluster.Server) {
	c, err := openTCP(bare, r.uris)
	testkit.Check(t, err)
	defer c.Close()
	testkit.Check(t, c.write(0, page(200)))
	bare.Kill()
	if err := c.write(0, page(201)); err == nil {
		t.Error("a dead server answers")
	}
	r.holds(t, r.Servers[2], 200)
	ready(t, bare)
	r.holds(t, bare, 200)
}

// holds checks the first block through a server.
func (r *racks) holds(t *testing.T, s *cluster.Server, want byte) {
	t.Helper()
	p := make([]byte, 4096)
	if err := connect(t, s, r.uris).read(0, p); err != nil || !bytes.Equal(p, page(want)) {
		t.Errorf("%s reads %x, %v, want %x", s.Node, p[:4], err, want)
	}
}

// primaryDies waits at a server with a replica until it can take over from the dead primary.
func (r *racks) primaryDies(t *testing.T) {
	r.whole(t)
	r.survivesAny(t)
	c, err := openTCP(r.Servers[1], r.uris)
	testkit.Check(t, err)
	defer c.Close()
	testkit.Check(t, c.write(0, page(210)))
	r.Servers[0].Kill()
	if err := c.flush(); err != nil {
		t.Errorf("the connection did not outlive the primary: %v", err)
	}
	r.holds(t, r.Servers[1], 210)
	if shown := cli(t, r.Servers[1], "volume", "show", "v"); !strings.Contains(shown, "n2") {
		t.Errorf("n2 was asked, and does not serve:\n%s", shown)
	}
}
