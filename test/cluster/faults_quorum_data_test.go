package cluster_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// heartbeatsContinue waits until the leader has heard from a node twice more.
func heartbeatsContinue(t *testing.T, at *cluster.Server, node string) {
	t.Helper()
	service, since := api(t, at), time.Now().Add(3*time.Second)
	testkit.Eventually(t, time.Minute, "heartbeats of "+node+" continue", func() bool {
		r, _ := service.ListNodes(t.Context(), &metapb.ListNodesRequest{})
		for _, n := range r.GetNodes() {
			if n.GetName() == node {
				return n.GetUp() && n.GetSeenAt() > since.UnixNano()
			}
		}
		return false
	})
}

func metricsAnswer(t *testing.T, s *cluster.Server) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	_, _, err := s.Get(ctx, "/metrics")
	testkit.Check(t, err)
}

// The device of the leader's --data hangs. Another server leads, and the old leader stays a complete
// storage node: it serves, allocates, follows changes of its volumes, and reopens a failed disk.
func TestHungDataDirectory(t *testing.T) {
	t.Parallel()
	for _, busy := range []bool{false, true} {
		t.Run(map[bool]string{false: "idle", true: "during an append"}[busy], func(t *testing.T) {
			t.Parallel()
			o, data := ownDataDisk(t)
			r := startWithVolume(t, "4MiB", rig.Spec{TLS: busy, Flags: []string{"--fault-injection"}, Overrides: []cluster.Options{o}})
			t.Cleanup(func() { testkit.Check(t, data.Resume()) })
			n1, n2 := r.Servers[0], r.Servers[1]
			local := connect(t, n1, volume(t, n1, "local", "4MiB", "--replicas", "1", "--rack", n1.Rack))
			unwritten := connect(t, n1, r.uris)
			use(t, local)
			soundQuorum(t, r.Servers)

			testkit.Check(t, data.Hang())
			if busy {
				use(t, unwritten) // needs an allocation
			}
			testkit.Eventually(t, time.Minute, "another server leads", func() bool {
				s := namedBy(t, n1, "DataDirectory", "n1", "--data hangs")
				return s.GetLeader() != "n1" && s.GetFaultTolerance() != ""
			})
			mentions(t, cliRefuses(t, n2, 1, "node", "ready", "n1"), "--data hangs")
			heartbeatsContinue(t, n2, "n1")
			metricsAnswer(t, n1)
			use(t, local)
			use(t, unwritten)
			cli(t, n2, "volume", "resize", "local", "--size", "8MiB") // the primary must confirm it

			arm(t, n1, `{"point":"disk.write","error":"io","count":1}`)
			use(t, unwritten)
			r.whole(t)

			testkit.Check(t, data.Resume())
			soundQuorum(t, r.Servers)
		})
	}
}

// The only server reports its frozen --data, and keeps serving.
func TestOnlyServerWithFrozenData(t *testing.T) {
	t.Parallel()
	o, data := ownDataDisk(t)
	s := layout(t, o)
	t.Cleanup(func() { testkit.Check(t, data.Resume()) })
	ready(t, s)
	r := connect(t, s, volume(t, s, "v", "4MiB", "--replicas", "1"))
	use(t, r)
	testkit.Check(t, data.Freeze())
	cliRefuses(t, s, 1, "volume", "create", "a", "--size", "4MiB", "--replicas", "1", "--timeout", "1s") // blocks the log
	namedBy(t, s, "DataDirectory", "n1", "--data hangs")
	heartbeatsContinue(t, s, "n1")
	mentions(t, cliRefuses(t, s, 1, "volume", "create", "b", "--size", "4MiB", "--replicas", "1", "--timeout", "3s"), "--data hangs")
	metricsAnswer(t, s)
	use(t, r)
	testkit.Check(t, data.Resume())
	cli(t, s, "volume", "create", "b", "--size", "4MiB", "--replicas", "1")
}

// The only server warns of a nearly full --data, reports a full one, and still starts its disk after
// a remount.
func TestOnlyServerWithFullData(t *testing.T) {
	t.Parallel()
	o, data := ownDataDisk(t)
	socket := filepath.Join(o.Dir, "data", "nbd.sock") // the default
	o.Disks, o.Flags = []string{rig.Mount(t, "ext4", 160*mib)}, []string{"--extent-size", "4MiB", "--nbd-socket", socket}
	s := layout(t, o)
	s.Socket = socket
	ready(t, s)
	u := volume(t, s, "v", "4MiB", "--replicas", "1")
	writeNoise(t, connect(t, s, u), 1, 0, 4*mib)

	var fs unix.Statfs_t
	testkit.Check(t, unix.Statfs(data.Point, &fs))
	f, err := os.Create(data.Point + "/syslog")
	testkit.Check(t, err)
	testkit.Check(t, unix.Fallocate(int(f.Fd()), 0, 0, int64(fs.Bavail)*fs.Bsize-16*mib))
	testkit.Check(t, f.Close())
	namedBy(t, s, "DataDirectory", "n1", "--data is nearly full")
	cli(t, s, "node", "ready", "n1")

	fillData(t, data)
	namedBy(t, s, "DataDirectory", "n1", "--data is full")
	testkit.Check(t, s.Stop())
	for i := 0; i < 10000 && os.WriteFile(filepath.Join(data.Point, fmt.Sprint(i)), nil, 0o600) == nil; i++ { // takes the socket's inode
	}
	remount(t, o.Disks[0])
	ready(t, s)
	r, err := openTCP(s, u)
	testkit.Check(t, err)
	defer r.Close()
	verifyNoise(t, r, 1, 0, 4*mib)
	namedBy(t, s, "DataDirectory", "n1", "--data is full")
}
