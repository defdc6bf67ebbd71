package cluster_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A leader that reaches only a learner confirms no read, not even within its lease.
func TestLearnerConfirmsNoRead(t *testing.T) {
	t.Parallel()
	r := startWithVolume(t, "4MiB", rig.Spec{})
	soundQuorum(t, r.Servers)
	r.AddUnlisted(t, cluster.Options{Rack: "r1"})
	leader := r.leader(t)
	service := api(t, leader)
	_, err := service.ListVolumes(t.Context(), &metapb.ListVolumesRequest{})
	testkit.Check(t, err)
	voters := slices.DeleteFunc(slices.Clone(r.Servers), func(s *cluster.Server) bool { return s == leader })
	for _, s := range voters {
		testkit.Check(t, s.Signal(syscall.SIGSTOP))
	}
	testkit.Eventually(t, time.Minute, "the other voters have stopped", func() bool {
		return allThreadsStopped(voters[0].PID()) && allThreadsStopped(voters[1].PID())
	})
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	if _, err := service.ListVolumes(ctx, &metapb.ListVolumesRequest{}); err == nil {
		t.Error("the leader and a learner confirmed a read")
	}
	out, _ := leader.CLI(t.Context(), "status") // its exit code reports the problem
	mentions(t, out, "No leader confirms", "other I/O waits")
}

func allThreadsStopped(pid int) bool {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	return !slices.ContainsFunc(threads, func(path string) bool {
		stat, _ := os.ReadFile(path)
		return !strings.Contains(string(stat), ") T ")
	})
}

// A voter whose log is full is named and not counted, starts and serves nevertheless, and catches up
// without a restart when space returns.
func TestVoterWithFullLog(t *testing.T) {
	t.Parallel()
	o, data := ownDataDisk(t)
	r := startWithVolume(t, "4MiB", rig.Spec{Overrides: []cluster.Options{2: o}})
	n1, n2, n3 := r.Servers[0], r.Servers[1], r.Servers[2]
	soundQuorum(t, r.Servers)
	free := fillData(t, data)
	service := api(t, n1)
	for round := 0; metric(t, n1, "gabion_raft_last_index") < metric(t, n3, "gabion_raft_last_index")+1500; round++ {
		if growLog(t, service, round); round == 30 {
			t.Fatal("the log of n3 does not run out of space")
		}
	}
	mentions(t, namedBy(t, n1, "DataDirectory", "n3", "--data is full").GetFaultTolerance(), "n3 unable to keep up", "cannot survive the loss of another server")
	mentions(t, cliRefuses(t, n1, 1, "node", "ready", "n3"), "--data is full")

	n3.Kill()
	ready(t, n3)
	use(t, connect(t, n3, volume(t, n3, "w", "4MiB", "--replicas", "1", "--rack", n3.Rack)))

	n2.Kill()
	free()
	testkit.Eventually(t, time.Minute, "n1 and n3 commit", func() bool {
		_, err := n1.CLI(t.Context(), "volume", "create", "z", "--size", "4MiB", "--replicas", "1", "--timeout", "5s")
		return err == nil
	})
	ready(t, n2)
	soundQuorum(t, r.Servers)
}

// A leader whose --data is full gives up leadership before an append fails.
func TestLeaderWithFullData(t *testing.T) {
	t.Parallel()
	o, data := ownDataDisk(t)
	r := startWithVolume(t, "4MiB", rig.Spec{Overrides: []cluster.Options{o}})
	soundQuorum(t, r.Servers)
	free := fillData(t, data)
	testkit.Eventually(t, time.Minute, "another server leads", func() bool {
		leader := namedBy(t, r.Servers[1], "DataDirectory", "n1", "--data is full").GetLeader()
		return leader != "" && leader != "n1"
	})
	free()
	soundQuorum(t, r.Servers)
}

// A server whose --data is an older copy catches up. That includes a copy from the time when it was
// the only voter, with which it must not elect itself.
func TestRevertedDataDirectory(t *testing.T) {
	t.Parallel()
	c := rig.New(rig.Spec{})
	n1, n2, n3 := c.Add(t), c.Prepare(t, cluster.Options{}), c.Prepare(t, cluster.Options{})
	servers, data := []*cluster.Server{n2, n3, n1}, filepath.Join(n1.Dir, "data")
	save := func(name string) {
		testkit.Check(t, n1.Stop())
		system(t, "cp", "-a", data, filepath.Join(n1.Dir, name))
		ready(t, n1)
	}
	ready(t, n2)
	save("sole voter")
	ready(t, n3)
	soundQuorum(t, servers)
	save("one of three")
	for i, name := range []string{"one of three", "sole voter"} {
		soundQuorum(t, servers)
		cli(t, n2, "volume", "create", fmt.Sprint("v", i), "--size", "4MiB", "--replicas", "1")
		committed := metric(t, n2, "gabion_raft_applied_index")
		n1.Kill()
		testkit.Check(t, os.RemoveAll(data))
		testkit.Check(t, os.Rename(filepath.Join(n1.Dir, name), data))
		before := len(n1.Log())
		ready(t, n1)
		soundQuorum(t, servers)
		if applied := metric(t, n1, "gabion_raft_applied_index"); applied < committed {
			t.Errorf("%s: n1 counts at index %v, but %v was committed", name, applied, committed)
		}
		if log := n1.Log()[before:]; name == "sole voter" {
			mentions(t, log, "--data is an older copy")
		}
		for _, s := range servers {
			cli(t, s, "volume", "show", fmt.Sprint("v", i))
		}
	}
}

// A drain hands the vote and the leadership over, so that one server can replace another.
func TestDrainHandsOverTheVote(t *testing.T) {
	t.Parallel()
	c := rig.New(rig.Spec{Racks: "r1"})
	n1 := c.Add(t)
	mentions(t, cli(t, n1, "node", "drain", "n1"), "cannot hand over its vote", "--join")
	mentions(t, cliRefuses(t, n1, 1, "node", "drain", "n1", "--wait"), "cannot hand over its vote")
	cli(t, n1, "node", "drain", "n1", "--undo")
	u := volume(t, n1, "v", "4MiB", "--replicas", "1")
	r := connect(t, n1, u)
	writeNoise(t, r, 1, 0, 4*mib)
	testkit.Check(t, r.disconnect())

	n2 := c.Add(t)
	cli(t, n1, "disk", "drain", "n1:"+n1.Disks[0])
	next := adviceOf(t, n1, "DiskEmpty", "")
	mentions(t, asAdvised(t, n1, next, "node drain", "--timeout", "2m"), "can be removed")
	if s := statusOf(t, n2); s.Leader != "n2" || !slices.Equal(s.Voters, []string{"n2"}) {
		t.Fatalf("after the drain: %+v", s)
	}
	n1.Kill()
	testkit.Eventually(t, time.Minute, "n1 is removed", func() bool {
		_, err := n2.CLI(t.Context(), advice.Find(next, "node remove")...)
		return err == nil
	})
	testkit.Check(t, n2.Stop())
	ready(t, n2)
	verifyNoise(t, connect(t, n2, u), 1, 0, 4*mib)
}
