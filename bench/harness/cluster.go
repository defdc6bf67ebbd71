package main

import (
	"context"
	"errors"
	"os"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd/client"
	metadata "github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

// ownCluster is a Gabion cluster for a measurement that needs more than a peer offers.
type ownCluster struct {
	*peer.Gabion
	disks *disks
	api   *metadata.Client
}

// startCluster starts g, with checksums, in a new directory of the storage.
func startCluster(ctx context.Context, s *storage, replicas int, g *peer.Gabion) (*ownCluster, error) {
	dir, err := os.MkdirTemp(s.dir, "")
	if err != nil {
		return nil, err
	}
	g.Checksums = true
	c := &ownCluster{Gabion: g, disks: &disks{storage: s, dir: dir}}
	if _, err = g.Start(ctx, peer.Setup{Dir: dir, Replicas: replicas, Disks: c.disks}); err == nil {
		c.api, err = metadata.Dial([]string{g.Servers[0].MetadataAddress()})
	}
	if err != nil {
		return nil, errors.Join(err, c.close())
	}
	return c, nil
}

// close stops the servers and releases their disks. A second call does nothing.
func (c *ownCluster) close() error {
	if c.api != nil {
		_ = c.api.Close()
	}
	return errors.Join(c.Stop(), c.disks.release())
}

func (c *ownCluster) pids() (pids []int) {
	for _, s := range c.Servers {
		pids = append(pids, s.PID())
	}
	return pids
}

// restart stops all servers, starts them again, and waits until their replicas are in sync.
func (c *ownCluster) restart(ctx context.Context) error {
	for _, step := range []func(*cluster.Server) error{
		(*cluster.Server).Stop,
		func(s *cluster.Server) error { return s.Start(ctx) },
		func(s *cluster.Server) error {
			return retry(ctx, func() error { return c.command(ctx, "node", "ready", s.Node) })
		},
	} {
		var servers errgroup.Group
		for _, s := range c.Servers {
			servers.Go(func() error { return step(s) })
		}
		if err := servers.Wait(); err != nil {
			return err
		}
	}
	_, err := c.api.GetStatus(ctx, &metapb.GetStatusRequest{}) // so that no timed call has to reconnect
	return err
}

func (c *ownCluster) command(ctx context.Context, args ...string) error {
	_, err := c.Servers[0].CLI(ctx, args...)
	return err
}

// retry calls try until it succeeds, for at most moveTimeout.
func retry(ctx context.Context, try func() error) error {
	ctx, cancel := context.WithTimeout(ctx, moveTimeout)
	defer cancel()
	for {
		if err := try(); err == nil || !wait.Sleep(ctx, 100*time.Millisecond) {
			return err
		}
	}
}

// cost is what some work has taken of a cluster.
type cost struct {
	took, cpu time.Duration
	deviceIO
}

func (c *ownCluster) costOf(work func() error) (cost, error) {
	_, cpuBefore, first := readClocks(c.pids())
	ioBefore, began := c.disks.devices().completed(), time.Now()
	err := work()
	took := time.Since(began)
	_, cpu, second := readClocks(c.pids())
	return cost{took, cpu - cpuBefore, c.disks.devices().completed().since(ioBefore)}, errors.Join(err, first, second)
}

// dial connects to a volume, for requests that fio cannot send.
func dial(ctx context.Context, v peer.Volume) (*client.Client, error) {
	target, err := client.ParseURI(job(v.Target().Options).value("uri"))
	if err != nil {
		return nil, err
	}
	return client.Dial(ctx, target, client.Config{Timeout: moveTimeout})
}
