package cluster_test

import (
	"context"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// useAtFirstStatus waits for a server's first status, and at once creates and writes a volume. It
// calls the API directly, because starting the CLI twice would hide most races.
func useAtFirstStatus(t *testing.T, s *cluster.Server, name string, replicas uint32) *metapb.GetStatusResponse {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	var c *client.Client
	var status *metapb.GetStatusResponse
	for err := ctx.Err(); status == nil; {
		if ctx.Err() != nil {
			t.Fatalf("no status: %v", err)
		}
		c, err = client.Dial([]string{s.MetadataAddress()}) // a new client does not back off
		testkit.Check(t, err)
		if status, err = c.GetStatus(ctx, &metapb.GetStatusRequest{}); err != nil {
			_ = c.Close()
		}
	}
	defer c.Close()
	_, err := c.CreateVolume(ctx, &metapb.CreateVolumeRequest{Name: name, Size: 4 * mib, Policy: &metapb.Policy{Replicas: replicas}})
	if err != nil {
		t.Fatalf("creating %s: %v, after the status %v", name, err, status)
	}
	u, err := s.Attach(ctx, name)
	testkit.Check(t, err)
	r, err := openTCP(s, u)
	testkit.Check(t, err)
	writeNoise(t, r, 1, 0, mib)
	verifyNoise(t, r, 1, 0, mib)
	testkit.Check(t, r.disconnect())
	return status
}

// launchListening starts a server, and returns as soon as its ports accept connections.
func launchListening(t *testing.T, s *cluster.Server) {
	t.Helper()
	testkit.Check(t, s.Launch())
	testkit.Eventually(t, time.Minute, "the server listens", func() bool {
		_, _, err := s.Get(t.Context(), "/healthz")
		return err == nil
	})
}

func TestVolumeAtTheFirstStatus(t *testing.T) {
	t.Parallel()
	for round := range scaled(3, 100) {
		s := layout(t, cluster.Options{Flags: []string{"--default-replicas", "1"}})
		for _, name := range []string{"bootstrapped", "restarted"} {
			launchListening(t, s)
			if status := useAtFirstStatus(t, s, name, 1); status.GetDisksOnline() != 1 || len(status.GetConditions()) > 0 {
				t.Errorf("round %d: the first status of the %s server: %v", round, name, status)
			}
			if round%2 == 0 {
				testkit.Check(t, s.Stop())
			}
			s.Kill()
		}
	}
}

func TestVolumeAtTheFirstStatusOfThreeServers(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, rig.Spec{Servers: 1})}
	for n := 2; n <= 3; n++ {
		s := c.Prepare(t, cluster.Options{})
		launchListening(t, s)
		useAtFirstStatus(t, s, "joined-"+s.Node, uint32(n))
	}
	c.AwaitVoters(t)

	for _, s := range c.Servers {
		s.Kill()
	}
	for _, s := range c.Servers {
		launchListening(t, s)
	}
	useAtFirstStatus(t, c.Servers[2], "restarted", 3)

	c.awaitHealthy(t)
	leader := statusOf(t, c.Servers[0]).Leader
	var survivor *cluster.Server
	for _, s := range c.Servers {
		if s.Node == leader {
			s.Kill()
		} else {
			survivor = s
		}
	}
	useAtFirstStatus(t, survivor, "elected", 3)
}
