package storagenode

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// joining reports whether this server is yet to enter a cluster.
func (s *Server) joining() bool {
	return s.origin == consensus.Entering || s.origin == consensus.Blank && s.Join != ""
}

// discoverCluster learns which cluster the servers of --join are of, and keeps it.
func (s *Server) discoverCluster(ctx context.Context) error {
	if s.Join == "" {
		return fmt.Errorf("%w: --data %s has not finished joining its cluster: start the server with --join again", block.ErrPrecondition, s.Data)
	}
	s.WaitFor("no server of --join has answered yet")
	return s.retryAtPeers(ctx, process.ContactTimeout, func(ctx context.Context, c *client.Client) error {
		r, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
		if err != nil {
			return err
		}
		// Its leader must know what a member is. Without nodes it is being founded.
		if level := r.GetFeatureLevel(); level < metadata.LevelServers && r.GetNodes() > 0 {
			return fmt.Errorf("%w: the cluster is at feature level %d, but joining requires level %d: upgrade its servers first",
				block.ErrUnavailable, level, metadata.LevelServers)
		}
		s.cluster, err = clusterIn(r)
		return err
	})
}

func clusterIn(r *metapb.GetStatusResponse) (block.ClusterID, error) {
	id, err := block.ParseUUID(r.GetClusterId())
	return block.ClusterID{UUID: id}, err
}

// checkJoin refuses the founder of one cluster that is told to join another: it
// would simply start, alone. Servers that do not answer prove nothing.
func (s *Server) checkJoin(ctx context.Context, own block.ClusterID) error {
	return s.withPeers(func(c *client.Client) error {
		ctx, cancel := context.WithTimeout(ctx, process.ContactTimeout)
		defer cancel()
		r, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
		if theirs, notID := clusterIn(r); err == nil && notID == nil && theirs != own {
			return fmt.Errorf("%w: --data %s bootstrapped cluster %s, but --join %s is cluster %s: remove --join, or join with an empty --data and empty disks",
				block.ErrPrecondition, s.Data, own, s.Join, theirs)
		}
		return nil
	})
}

// joinCluster registers this server where it joins, without its disks, which it can open
// only when it knows the cluster. A directory that was refused is as it was before.
func (s *Server) joinCluster(ctx context.Context) error {
	if !s.joining() {
		return nil
	}
	s.WaitFor("the cluster has not accepted this server yet")
	directory, err := consensus.Enter(s.raftDir(), s.Node, s.cluster)
	if err != nil {
		return err
	}
	node := s.describe(net.JoinHostPort(s.Advertise, strconv.Itoa(s.Ports.Raft)), directory)
	err = s.retryAtPeers(ctx, process.CallTimeout, func(ctx context.Context, c *client.Client) error { return s.registerIfAbsent(ctx, c, node) })
	if err != nil && !process.Transient(err) && s.origin == consensus.Blank {
		err = errors.Join(err, consensus.Withdraw(s.raftDir()))
	}
	return err
}

// registerIfAbsent registers a server without disks, unless it is registered: that would
// give up the disks that it has there by now.
func (s *Server) registerIfAbsent(ctx context.Context, c *client.Client, node *metapb.Node) error {
	r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
	if err != nil || slices.ContainsFunc(r.GetNodes(), func(n *metapb.Node) bool {
		return n.GetName() == node.GetName() && n.GetDirectory() == node.GetDirectory()
	}) {
		return err
	}
	_, err = c.RegisterNode(ctx, &metapb.RegisterNodeRequest{Node: node, ClusterId: s.cluster.String()})
	return err
}

// rejoin introduces a server that was removed while it was away. No leader will
// ever speak to it, so its own part of the metadata service cannot forward that.
func (s *Server) rejoin(ctx context.Context) error {
	if s.Join == "" {
		return nil
	}
	return s.withPeers(func(c *client.Client) error {
		ctx, cancel := context.WithTimeout(ctx, process.ContactTimeout)
		defer cancel()
		return s.registerIfAbsent(ctx, c, s.describe(s.consensus.Address(), s.consensus.Directory()))
	})
}

// exchangeAddresses exchanges addresses with the servers of --join. When all have moved
// those in the log lead nowhere, and there is no leader to correct them. The error
// is that another server has this one's name.
func (s *Server) exchangeAddresses(ctx context.Context) error {
	if s.Join == "" {
		return nil
	}
	for _, address := range strings.Split(s.Join, ",") {
		err := s.locate(ctx, address)
		if errors.Is(err, block.ErrInUse) {
			return err
		}
		if err != nil {
			s.log.Debug("cannot get peer addresses from a --join server", "address", address, "err", err)
		}
	}
	return nil
}

func (s *Server) locate(ctx context.Context, address string) error {
	c, err := client.Dial([]string{address})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, process.ContactTimeout)
	defer cancel()
	r, err := c.Locate(ctx, &metapb.LocateRequest{
		ClusterId: s.cluster.String(), Node: s.Node, RaftAddress: s.consensus.Address(),
		Directory: s.consensus.Directory().String(), Process: s.process.String(),
	})
	for node, at := range r.GetRaftAddresses() {
		s.consensus.Find(node, at, false)
	}
	return errors.Join(err, c.Close())
}

// retryAtPeers asks the servers of --join until they do what f asks, or refuse it.
func (s *Server) retryAtPeers(ctx context.Context, limit time.Duration, f func(context.Context, *client.Client) error) error {
	return s.withPeers(func(c *client.Client) error {
		return process.Retry(ctx, func() error {
			call, cancel := context.WithTimeout(ctx, limit)
			defer cancel()
			err := f(call, c)
			if process.Transient(err) && ctx.Err() == nil {
				s.log.Warn("cannot join the cluster yet; retrying", "join", s.Join, "err", err)
			}
			return err
		})
	})
}

// withPeers gives f a client of the servers of --join.
func (s *Server) withPeers(f func(*client.Client) error) error {
	c, err := client.Dial(strings.Split(s.Join, ","))
	if err != nil {
		return err
	}
	return errors.Join(f(c), c.Close())
}
