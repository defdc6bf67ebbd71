package cluster_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// routine is a cluster on which nothing fails.
type routine struct {
	site
	whole *testing.T     // outlives the steps
	read  map[string]int // bytes of each server's log that were checked
}

// Each step is routine work, after which no server has logged a warning or an error.
func TestRoutineWorkLogsNoWarnings(t *testing.T) {
	t.Parallel()
	// Hardening needs capabilities that a test may lack, and rightly warns without them.
	spec := rig.Spec{Servers: 1, TLS: true, Disks: rig.XFS(rig.SmallestXFS), Flags: []string{"--harden=false", "--extent-size", "4MiB"}}
	r := &routine{site: site{rig.Start(t, spec)}, whole: t, read: map[string]int{}}
	do := func(commands ...string) func(*testing.T) {
		return func(t *testing.T) {
			for _, command := range commands {
				cli(t, r.Servers[0], append(strings.Fields(command), "--timeout=2m")...)
			}
		}
	}
	for _, s := range []step{
		{"bootstrap", do()},
		{"join", func(t *testing.T) {
			for range 3 {
				r.Add(r.whole)
			}
			r.AwaitVoters(t)
		}},
		{"create", do("volume create v --size 128MiB")},
		{"attach and write", r.write},
		{"snapshot and clone", do("snapshot create v s", "volume create c --from s", "snapshot revert v s --yes v")},
		{"resize", do("volume resize v --size 192MiB")},
		{"scrub", do("volume scrub v")},
		{"backup", do("backup create v --init --target " + tempDir(t))},
		{"rolling restart", r.restartAll},
		{"change the policy", func(t *testing.T) { do("volume set c --replicas 2")(t); r.awaitHealthy(t) }},
		{"drain", r.drain},
		{"delete", do("volume delete c", "snapshot delete s", "volume delete v")},
		{"stop", r.stopAll},
	} {
		passed := false
		t.Run(s.name, func(t *testing.T) {
			s.do(t)
			passed = !t.Failed()
			r.checkLogs(t)
		})
		if !passed {
			return
		}
	}
}

func (r *routine) checkLogs(t *testing.T) {
	for _, s := range r.Servers {
		log := s.Log()
		log = log[:strings.LastIndexByte(log, '\n')+1]
		for line := range strings.Lines(log[r.read[s.Node]:]) {
			if !strings.Contains(line, `"level":"INFO"`) {
				t.Errorf("%s: %s", s.Node, strings.TrimSpace(line))
			}
		}
		r.read[s.Node] = len(log)
	}
}

func (r *routine) write(t *testing.T) {
	useVolume(t, r.Servers[0], "v", func(c *client.Client) {
		for _, off := range []int64{0, 100 * mib} {
			_, err := c.WriteAt(noise(1, off, mib), off)
			testkit.Check(t, err)
		}
		testkit.Check(t, c.Flush())
	})
}

// restartAll follows the manual's upgrade. A client writes while each server is stopped, so its
// replica has to resync.
func (r *routine) restartAll(t *testing.T) {
	u, err := r.Servers[0].Attach(t.Context(), "v")
	testkit.Check(t, err)
	target, err := client.ParseURI(u.TCP)
	testkit.Check(t, err)
	for n, s := range r.Servers {
		other := r.Servers[(n+1)%len(r.Servers)]
		target.Address = fmt.Sprintf("127.0.0.1:%d", other.Ports.NBD)
		c, err := client.Dial(t.Context(), target, client.Config{})
		testkit.Check(t, err)
		write := func() {
			_, err := c.WriteAt(noise(uint64(n), 0, mib), 0)
			testkit.Check(t, err)
			testkit.Check(t, c.Flush())
		}
		write()
		testkit.Check(t, s.Stop())
		write()
		ready(t, s)
		testkit.Eventually(t, 2*time.Minute, s.Node+" is ready", func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			_, err := s.CLI(ctx, "node", "ready", s.Node)
			return err == nil
		})
		r.awaitHealthy(t)
		testkit.Check(t, c.Close())
	}
	cli(t, r.Servers[0], "detach", "v")
}

// drain retires n2, as the manual describes.
func (r *routine) drain(t *testing.T) {
	cli(t, r.Servers[0], "node", "drain", "n2", "--wait", "--timeout=2m")
	testkit.Check(t, r.Servers[1].Stop())
	testkit.Eventually(t, time.Minute, "n2 is removed", func() bool {
		_, err := r.Servers[0].CLI(t.Context(), "node", "remove", "n2")
		return err == nil
	})
	r.checkLogs(t)
	r.Servers = slices.Delete(r.Servers, 1, 2)
	r.AwaitVoters(t)
	r.awaitHealthy(t)
}

// stopAll stops the cluster just after a volume with one replica was used.
func (r *routine) stopAll(t *testing.T) {
	cli(t, r.Servers[0], "volume", "create", "v", "--size", "128MiB", "--replicas", "1")
	r.write(t)
	for _, s := range r.Servers {
		testkit.Check(t, s.Signal(syscall.SIGTERM))
	}
	for _, s := range r.Servers {
		if code, err := s.Wait(t.Context()); code != 0 || err != nil {
			t.Errorf("%s exited with %d: %v", s.Node, code, err)
		}
	}
}
