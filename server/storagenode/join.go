package storagenode

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/trust"
)

// joining reports whether this server has yet to join a cluster.
//
// A joining server first learns the cluster's id, then registers, and only then opens a log and
// listens for Raft. The order matters: an empty data directory that listened under an existing
// voter's name would vote without the entries that voter had acknowledged.
func (s *Server) joining() bool {
	return s.origin == consensus.Entering || s.origin == consensus.Blank && s.Join != ""
}

// joinAddresses returns the addresses of --join, if any.
func (c *Config) joinAddresses() []string {
	return strings.FieldsFunc(c.Join, func(r rune) bool { return r == ',' })
}

// discoverCluster sets s.cluster and s.epoch to what the --join servers report.
func (s *Server) discoverCluster(ctx context.Context) error {
	if s.Join == "" {
		return fmt.Errorf("%w: --data %s has not finished joining its cluster: start the server with --join again", block.ErrPrecondition, s.Data)
	}
	return s.retryAtPeers(ctx, apiclient.ContactTimeout, func(ctx context.Context, c *client.Client) error {
		r, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
		if s.trust.Stored() == nil && (errors.Is(err, block.ErrPermission) || r.GetTlsMode() != metapb.TLSMode_TLS_OFF) {
			return fmt.Errorf("%w: the cluster uses TLS, so %s", block.ErrPrecondition, s.tokenAdvice())
		}
		if err != nil {
			return err
		}
		if s.cluster, err = clusterIn(r); err != nil {
			return err
		}
		answer, err := c.GetEpoch(ctx, &metapb.GetEpochRequest{ClusterId: s.cluster.String()})
		if err == nil {
			s.epoch = answer.Epoch()
		} else if errors.Is(err, block.ErrUnsupported) { // checkClusterToJoin names that server
			return nil
		}
		return err
	})
}

func clusterIn(r *metapb.GetStatusResponse) (block.ClusterID, error) {
	id, err := block.ParseUUID(r.GetClusterId())
	return block.ClusterID{UUID: id}, err
}

// checkJoin refuses --join to a different cluster than the one this server bootstrapped; otherwise
// the server would silently start alone. The check passes if no server answers.
func (s *Server) checkJoin(ctx context.Context, own block.ClusterID) error {
	return s.contact(ctx, s.joinAddresses(), func(ctx context.Context, c *client.Client) error {
		r, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
		if theirs, notID := clusterIn(r); err == nil && notID == nil && theirs != own {
			return fmt.Errorf("%w: --data %s bootstrapped cluster %s, but --join %s is cluster %s: remove --join, or join with an empty --data and empty disks",
				block.ErrPrecondition, s.Data, own, s.Join, theirs)
		}
		if errors.Is(err, block.ErrPermission) && !s.trust.KnowsPeers() { // a real peer may just be stale
			return fmt.Errorf("%w: --data %s bootstrapped cluster %s, but --join %s is another cluster (%v): remove --join, or join with an empty --data and empty disks",
				block.ErrPrecondition, s.Data, own, s.Join, err)
		}
		return nil
	})
}

// joinCluster registers this server with the cluster, without disks, because opening them requires
// the cluster's parameters. After a refusal, a data directory that was empty is left empty.
func (s *Server) joinCluster(ctx context.Context) error {
	if !s.joining() {
		return nil
	}
	s.WaitFor("the cluster has not accepted this server yet")
	if err := s.checkClusterToJoin(ctx); err != nil {
		return err
	}
	directory, err := consensus.EnterEpoch(s.raftDir(), s.Node, s.cluster, s.epoch)
	if err != nil {
		return err
	}
	node := s.describe(net.JoinHostPort(s.Advertise, strconv.Itoa(s.Ports.Raft)), directory)
	err = s.retryAtPeers(ctx, apiclient.CallTimeout, func(ctx context.Context, c *client.Client) error { return s.registerIfAbsent(ctx, c, node) })
	if err != nil && !apiclient.Transient(err) && s.origin == consensus.Blank {
		err = errors.Join(err, consensus.Withdraw(s.raftDir()))
	}
	return err
}

// registerIfAbsent registers a server without disks. It leaves an existing registration alone,
// since replacing it would drop the disks registered in the meantime.
func (s *Server) registerIfAbsent(ctx context.Context, c *client.Client, node *metapb.Node) error {
	r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
	if err != nil || slices.ContainsFunc(r.GetNodes(), func(n *metapb.Node) bool {
		return n.GetName() == node.GetName() && n.GetDirectory() == node.GetDirectory() &&
			n.GetReadmission().GetStage() != metapb.Readmission_AWAITS_SERVER
	}) {
		return err
	}
	_, err = c.RegisterNode(ctx, &metapb.RegisterNodeRequest{Node: node, ClusterId: s.cluster.String(), Joining: true, Readmit: s.Readmit})
	return err
}

// rejoinIfRemoved tries rejoin once, and returns only errors that must stop the server. A refused
// certificate alone is not one: either side's TLS state may be stale, and the quorum may need this
// server.
func (s *Server) rejoinIfRemoved(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	err := s.enrolled(ctx, s.rejoin)
	switch {
	case apiclient.Transient(err):
		return nil
	case errors.Is(err, block.ErrPermission) && !trust.SaysRemoved(err, s.Node):
		s.log.Warn("cannot authenticate with the --join servers; still waiting for a leader", "err", err)
		return nil
	}
	return err
}

// rejoin registers a server that was removed while it was down. It calls the --join servers
// directly: no leader contacts a removed server, so its own service cannot forward the request.
func (s *Server) rejoin(ctx context.Context) error {
	return s.contactEach(ctx, func(ctx context.Context, c *client.Client) error {
		return s.registerIfAbsent(ctx, c, s.describe(s.consensus.Address(), s.consensus.Directory()))
	})
}

// exchangeAddresses exchanges Raft addresses with the --join servers. If all servers have changed
// address, the log holds only stale addresses and there is no leader to correct them. It fails only
// if another server uses this server's name.
func (s *Server) exchangeAddresses(ctx context.Context) error {
	for _, address := range s.joinAddresses() {
		err := s.contact(ctx, []string{address}, s.locate)
		if errors.Is(err, block.ErrInUse) {
			return err
		}
		if err != nil {
			s.log.Debug("cannot get peer addresses from a --join server", "address", address, "err", err)
		}
	}
	return nil
}

func (s *Server) locate(ctx context.Context, c *client.Client) error {
	r, err := c.Locate(ctx, &metapb.LocateRequest{
		ClusterId: s.cluster.String(), Node: s.Node, RaftAddress: s.consensus.Address(),
		Directory: s.consensus.Directory().String(), Process: s.process.String(),
	})
	for node, at := range r.GetRaftAddresses() {
		s.consensus.Find(node, at, false)
	}
	return err
}

// retryAtPeers calls f against the --join servers until it succeeds or fails permanently.
func (s *Server) retryAtPeers(ctx context.Context, limit time.Duration, f func(context.Context, *client.Client) error) error {
	c, err := s.dial(s.joinAddresses()...)
	if err != nil {
		return err
	}
	defer c.Close()
	return s.retryJoin(ctx, func() error {
		call, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		return f(call, c)
	})
}

// retryJoin is apiclient.Retry with a warning for each failure.
func (s *Server) retryJoin(ctx context.Context, f func() error) error {
	return apiclient.Retry(ctx, func() error {
		err := f()
		if apiclient.Transient(err) && ctx.Err() == nil {
			s.log.Warn("cannot join the cluster yet; retrying", "join", s.Join, "err", err)
		}
		return err
	})
}

// contact runs f with a client of some servers, within apiclient.ContactTimeout.
func (s *Server) contact(ctx context.Context, addresses []string, f func(context.Context, *client.Client) error) error {
	c, err := s.dial(addresses...)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, apiclient.ContactTimeout)
	defer cancel()
	return errors.Join(f(ctx, c), c.Close())
}

// contactEach runs f against all --join servers at once, until one call succeeds. Otherwise it
// prefers a refusal to a transient error. One client for all would not: the list may include this
// server, which keeps answering that it has no leader.
func (s *Server) contactEach(ctx context.Context, f func(context.Context, *client.Client) error) (err error) {
	var calls sync.WaitGroup
	defer calls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	addresses := s.joinAddresses()
	results := make(chan error, len(addresses))
	for _, address := range addresses {
		calls.Go(func() { results <- s.contact(ctx, []string{address}, f) })
	}
	for range addresses {
		switch result := <-results; {
		case result == nil || isRetired(result):
			return result
		case err == nil || apiclient.Transient(err):
			err = result
		}
	}
	return err
}
