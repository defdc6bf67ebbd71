package cluster_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A write waits for two full disks, so that neither is marked out. Draining their servers finishes,
// and the write completes on the connection that sent it.
func TestDrainCompletesAWaitingWrite(t *testing.T) {
	t.Parallel()
	small := func() cluster.Options { return cluster.Options{Disks: []string{rig.Mount(t, "ext4", 160*mib)}} }
	r := startWithVolume(t, "96MiB", rig.Spec{
		Overrides: []cluster.Options{{}, small(), small()},
		Flags:     []string{"--extent-size", "1MiB"},
	})
	n1, n2, n3 := r.Servers[0], r.Servers[1], r.Servers[2]
	c := connect(t, n1, r.uris)
	data := bytes.Repeat([]byte{7}, mib)
	for off := int64(0); off < 96*mib; off += 16 * mib {
		testkit.Check(t, c.write(off, data))
	}
	testkit.Check(t, c.flush())

	stuff(t, n2.Disks[0])
	stuff(t, n3.Disks[0])
	_, err := c.send(cmdWrite, 0, mib, len(data), data)
	testkit.Check(t, err)
	testkit.Eventually(t, time.Minute, "the write waits for space", func() bool { return waitsForSpace(t, n1) })

	r.Servers = []*cluster.Server{n1}
	for _, full := range []*cluster.Server{n2, n3} {
		r.Add(t)
		cli(t, n1, "node", "drain", full.Node)
	}
	t.Logf("the drain took %v", r.only(t, n2)+r.only(t, n3))

	testkit.Check(t, c.SetDeadline(time.Now().Add(time.Minute)))
	if _, err := c.receive(nil); err != nil {
		t.Fatalf("the write that waited: %v", err)
	}
	checkFilled(t, c, 2*mib, data)
	testkit.Check(t, c.flush())
	r.identical(t)
}

// The three servers of one extent group die. A new connection reads every group that has a replica
// left, and `volume map` names the ranges that have none.
func TestDamageStaysLocal(t *testing.T) {
	t.Parallel()
	testkit.Need(t, "qemu-img")
	const groups, groupSize = 64, 1 << 30
	servers := map[string]*cluster.Server{}
	for _, s := range rig.Start(t, rig.Spec{Servers: 9, Racks: "r1 r2 r3"}).Servers {
		servers[s.Node] = s
	}
	n1 := servers["n1"]
	u := volume(t, n1, "v", "64GiB", "--replicas", "3")
	content := func(group int) []byte { return bytes.Repeat([]byte{byte(group + 1)}, 4096) }
	c := connect(t, n1, u)
	// Six cordons, in each rack in turn, spread the volume over seven overlapping replica sets.
	cli(t, n1, "rebalance", "pause")
	var cordoned []string
	for group := range groups {
		testkit.Check(t, c.write(int64(group)*groupSize, content(group)))
		if group%10 == 9 {
			ranges, rack := volumeMap(t, n1), fmt.Sprint("r", len(cordoned)%3+1)
			set := ranges[len(cordoned)].Nodes
			node := set[slices.IndexFunc(set, func(n string) bool { return servers[n].Rack == rack })]
			cli(t, n1, "node", "cordon", node)
			cordoned = append(cordoned, node)
		}
	}
	for _, node := range cordoned {
		cli(t, n1, "node", "uncordon", node)
	}
	testkit.Check(t, c.flush())
	testkit.Check(t, c.disconnect())

	var voters []string
	testkit.Eventually(t, 2*time.Minute, "there are five voters", func() bool {
		voters = statusOf(t, n1).Voters
		return len(voters) == 5
	})
	ranges := volumeMap(t, n1)
	lost := slices.IndexFunc(ranges, func(r mapped) bool { return !allAmong(r.Nodes, voters) })
	if lost < 0 {
		t.Fatalf("every extent group lies on voters alone: %v", ranges)
	}
	dead := ranges[lost].Nodes
	for _, node := range dead {
		servers[node].Kill()
	}

	survivor := servers[voters[slices.IndexFunc(voters, func(n string) bool { return !slices.Contains(dead, n) })]]
	c = connect(t, survivor, u)
	readable, got := 0, make([]byte, 4096)
	for _, r := range ranges {
		for off := r.Offset; off < r.Offset+r.Length && !allAmong(r.Nodes, dead); off += groupSize {
			testkit.Check(t, c.SetDeadline(time.Now().Add(time.Minute)))
			if err := c.read(off, got); err != nil || !bytes.Equal(got, content(int(off/groupSize))) {
				t.Fatalf("offset %d on %v, with %v dead: first byte %d, %v", off, r.Nodes, dead, got[0], err)
			}
			readable++
		}
	}
	t.Logf("%d of %d extent groups have a replica left, and were read", readable, groups)
	if readable == 0 {
		t.Fatal("the volume lies on one set of servers, so nothing was tested")
	}
	testkit.Eventually(t, time.Minute, "the map tells the lost ranges from the readable ones", func() bool {
		return !slices.ContainsFunc(volumeMap(t, survivor), func(r mapped) bool { return r.Readable == allAmong(r.Nodes, dead) })
	})
	testkit.Eventually(t, time.Minute, "the status points to the map", func() bool {
		return strings.Contains(cli(t, survivor, "status", "--all"), "gabion volume map")
	})

	// The manual's way to copy a range out.
	r := ranges[slices.IndexFunc(ranges, func(r mapped) bool { return !allAmong(r.Nodes, dead) })]
	part := filepath.Join(t.TempDir(), "part.raw")
	system(t, "qemu-img", "convert", "--image-opts", "-O", "raw", fmt.Sprintf(
		"driver=raw,offset=%d,size=4096,file.driver=nbd,file.host=%s,file.port=%d,file.export=%s",
		r.Offset, survivor.Host(), survivor.Ports.NBD, u.Export()), part)
	if got, err := os.ReadFile(part); err != nil || !bytes.Equal(got, content(int(r.Offset/groupSize))) {
		t.Errorf("qemu-img copied other bytes from offset %d: %v", r.Offset, err)
	}
}

// mapped is a line of `gabion volume map`.
type mapped struct {
	Offset, Length int64
	Readable       bool
	Nodes          []string
}

func volumeMap(t *testing.T, s *cluster.Server) (ranges []mapped) {
	t.Helper()
	testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "volume", "map", "v", "-o", "json")), &ranges))
	return ranges
}

func allAmong(nodes, set []string) bool {
	return !slices.ContainsFunc(nodes, func(n string) bool { return !slices.Contains(set, n) })
}
