package cluster_test

import (
	"context"
	"fmt"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

// When a primary is killed, freezes or vanishes, another node gets the grant as soon as a client
// wants the volume, even if the Raft leader fails too.
func TestDeadPrimaryIsReplaced(t *testing.T) {
	t.Parallel() // it mostly waits
	if !ownNetwork(t) {
		return
	}
	r := startWithVolume(t, "24MiB", partitionable())
	fates := []struct {
		name       string
		begin, end func(*cluster.Server) error
		most       time.Duration // until another has the grant; as long again for an election
	}{
		{"killed", func(s *cluster.Server) error { s.Kill(); return nil }, func(s *cluster.Server) error { return s.Start(t.Context()) }, 600 * time.Millisecond},
		{"frozen", func(s *cluster.Server) error { return s.Signal(syscall.SIGSTOP) }, func(s *cluster.Server) error { return s.Signal(syscall.SIGCONT) }, 1200 * time.Millisecond},
		{"cut off", func(s *cluster.Server) error { return s.In.Cut() }, func(s *cluster.Server) error { return s.In.Heal() }, 1200 * time.Millisecond},
	}
	for _, leads := range []bool{false, true} {
		for _, fate := range fates {
			var took []time.Duration
			for round := range scaled(1, 20) {
				leader := r.settled(t)
				i := slices.IndexFunc(r.Servers, func(s *cluster.Server) bool { return (s == leader) == leads })
				victim, others := r.Servers[i], slices.Delete(slices.Clone(r.Servers), i, i+1)
				api := metadataOf(t, others...)
				v, err := api.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: fmt.Sprint(fate.name, leads, round), Size: 1 << 20})
				testkit.Check(t, err)
				testkit.Check(t, grant(t.Context(), api, v.GetId(), victim.Node))
				testkit.Eventually(t, time.Minute, "the victim is to serve, though it may just have returned", func() bool {
					p, err := api.GetPrimary(t.Context(), &metapb.GetPrimaryRequest{VolumeId: v.GetId()})
					return err == nil && p.GetPrimary().GetNode() == victim.Node
				})
				testkit.Check(t, fate.begin(victim))
				began := time.Now()
				testkit.Check(t, replace(t.Context(), api, v.GetId(), victim.Node))
				took = append(took, time.Since(began))
				testkit.Check(t, fate.end(victim))
			}
			longest := slices.Max(took)
			t.Logf("primary %s, leader: %v: another had the grant after %v", fate.name, leads, took)
			if most := fate.most; !leads && longest > 3*most || longest > 5*time.Second {
				t.Errorf("that is too long")
			}
		}
	}
}

// replace makes a surviving node take over a volume, as a server does when a client asks for it.
func replace(ctx context.Context, api *client.Client, volume, failed string) error {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	for {
		p, err := api.GetPrimary(ctx, &metapb.GetPrimaryRequest{VolumeId: volume})
		if err != nil {
			return err
		}
		if node := p.GetPrimary().GetNode(); node != failed {
			return grant(ctx, api, volume, node)
		}
		time.Sleep(20 * time.Millisecond) // the failed node still counts as alive, so retry
	}
}

// grant requests a volume's grant as a node's server would.
func grant(ctx context.Context, api *client.Client, volume, name string) error {
	nodes, err := api.ListNodes(ctx, &metapb.ListNodesRequest{})
	if err != nil {
		return err
	}
	i := slices.IndexFunc(nodes.GetNodes(), func(n *metapb.Node) bool { return n.GetName() == name })
	_, err = api.Grant(ctx, &metapb.GrantRequest{VolumeId: volume, Node: name, Process: nodes.GetNodes()[i].GetProcess()})
	return err
}

func metadataOf(t *testing.T, servers ...*cluster.Server) *client.Client {
	t.Helper()
	var addresses []string
	for _, s := range servers {
		addresses = append(addresses, s.MetadataAddress())
	}
	c, err := client.Dial(addresses)
	testkit.Check(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// settled waits until the metadata service hears from all servers and has three voters, and returns
// its leader.
func (r *racks) settled(t *testing.T) (leader *cluster.Server) {
	t.Helper()
	r.AwaitVoters(t)
	api := metadataOf(t, r.Servers...)
	testkit.Eventually(t, time.Minute, "the cell is whole", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		nodes, err := api.ListNodes(ctx, &metapb.ListNodesRequest{})
		status, err2 := api.GetStatus(ctx, &metapb.GetStatusRequest{})
		if err != nil || err2 != nil || slices.ContainsFunc(nodes.GetNodes(), func(n *metapb.Node) bool { return !n.GetUp() }) {
			return false
		}
		for _, s := range r.Servers {
			if s.Node == status.GetLeader() {
				leader = s
			}
		}
		return leader != nil && !slices.ContainsFunc(status.GetConditions(), func(c *metapb.Condition) bool { return c.GetSeverity() == metapb.Condition_ERROR })
	})
	return leader
}
