package rig

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

// timeout limits every wait. It is generous because the machine may be busy.
const timeout = time.Minute

// Addresses returns the metadata address of each server.
func (c *Cluster) Addresses() (all []string) {
	for _, s := range c.Servers {
		all = append(all, s.MetadataAddress())
	}
	return all
}

// await polls the metadata service, through any running server, until check returns nil.
func (c *Cluster) await(t testing.TB, check func(context.Context, *client.Client) error) {
	t.Helper()
	var options []grpc.DialOption
	if s := c.Servers[0]; s.TLS {
		admin := &metapb.Identity{Role: metapb.Identity_ADMIN, Name: "test"}
		options = append(options, client.WithTLS(s.Credentials()), client.OnBehalfOf(admin))
	}
	api, err := client.Dial(c.Addresses(), options...)
	testkit.Check(t, err)
	defer api.Close()
	testkit.Succeeds(t, timeout, func() error {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		return check(ctx, api)
	})
}

// AwaitVoters waits for three voters, so that the metadata service survives the loss of a server.
func (c *Cluster) AwaitVoters(t testing.TB) {
	t.Helper()
	c.await(t, func(ctx context.Context, api *client.Client) error {
		status, err := api.GetStatus(ctx, &metapb.GetStatusRequest{})
		if err == nil && (len(status.GetVoters()) < 3 || !strings.Contains(status.GetFaultTolerance(), "; survives")) {
			return fmt.Errorf("the voters are %v, want three that work: %s", status.GetVoters(), status.GetFaultTolerance())
		}
		return err
	})
}

// AwaitInSync waits until a volume is served, and exactly n of its members are in sync.
func (c *Cluster) AwaitInSync(t testing.TB, volume string, n int) {
	t.Helper()
	c.await(t, func(ctx context.Context, api *client.Client) error {
		v, err := api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: volume}})
		in := slices.DeleteFunc(v.GetReplicas(), func(m *metapb.Replica) bool { return m.GetState() != metapb.Replica_IN })
		if served := v.GetGrant().GetOpened(); err == nil && (!served || len(in) != n) {
			return fmt.Errorf("volume %s has %d members in sync, want %d; served: %t", volume, len(in), n, served)
		}
		return err
	})
}

// Primary waits until one of the servers has a volume's grant, and returns that server.
func (c *Cluster) Primary(t testing.TB, volume string) *cluster.Server {
	t.Helper()
	var i int
	c.await(t, func(ctx context.Context, api *client.Client) error {
		v, err := api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: volume}})
		i = slices.IndexFunc(c.Servers, func(s *cluster.Server) bool { return s.Node == v.GetGrant().GetNode() })
		if err == nil && i < 0 {
			return fmt.Errorf("no listed server is the primary of volume %s", volume)
		}
		return err
	})
	return c.Servers[i]
}

func (c *Cluster) cacheEpoch(t testing.TB, volumeID string) (epoch uint64) {
	t.Helper()
	c.await(t, func(ctx context.Context, api *client.Client) error {
		v, err := api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: volumeID}})
		epoch = v.GetVolume().GetCacheEpoch()
		return err
	})
	return epoch
}
