package main

import (
	"context"
	"errors"
	"os"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/nbd/client"
	metadata "github.com/gabion-storage/gabion/raft/client"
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

// dial connects to a volume, for requests that fio cannot send.
func dial(ctx context.Context, v peer.Volume) (*client.Client, error) {
	target, err := client.ParseURI(job(v.Target().Options).value("uri"))
	if err != nil {
		return nil, err
	}
	return client.Dial(ctx, target, client.Config{Timeout: moveTimeout})
}
