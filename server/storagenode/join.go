package storagenode

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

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
func (i *identity) joining() bool {
	return i.origin == consensus.Entering || i.origin == consensus.Blank && i.Join != ""
}

// joinAddresses returns the addresses of --join, if any.
func (c *Config) joinAddresses() []string {
	return strings.FieldsFunc(c.Join, func(r rune) bool { return r == ',' })
}

// discoverCluster sets the cluster and the epoch to what the --join servers report.
func (i *identity) discoverCluster(ctx context.Context) error {
	if i.Join == "" {
		return fmt.Errorf("%w: --data %s has not finished joining its cluster: start the server with --join again", block.ErrPrecondition, i.Data)
	}
	return i.retryAtPeers(ctx, apiclient.ContactTimeout, func(ctx context.Context, c *client.Client) error {
		r, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
		if i.trust.Stored() == nil && (errors.Is(err, block.ErrPermission) || r.GetTlsMode() != metapb.TLSMode_TLS_OFF) {
			return fmt.Errorf("%w: the cluster uses TLS, so %s", block.ErrPrecondition, i.tokenAdvice())
		}
		if err != nil {
			return err
		}
		if i.cluster, err = clusterIn(r); err != nil {
			return err
		}
		answer, err := c.GetEpoch(ctx, &metapb.GetEpochRequest{ClusterId: i.cluster.String()})
		if err == nil {
			i.epoch = answer.Epoch()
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
func (i *identity) checkJoin(ctx context.Context, own block.ClusterID) error {
	return i.contact(ctx, i.joinAddresses(), func(ctx context.Context, c *client.Client) error {
		r, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
		if theirs, notID := clusterIn(r); err == nil && notID == nil && theirs != own {
			return fmt.Errorf("%w: --data %s bootstrapped cluster %s, but --join %s is cluster %s: remove --join, or join with an empty --data and empty disks",
				block.ErrPrecondition, i.Data, own, i.Join, theirs)
		}
		if errors.Is(err, block.ErrPermission) && !i.trust.KnowsPeers() { // a real peer may just be stale
			return fmt.Errorf("%w: --data %s bootstrapped cluster %s, but --join %s is another cluster (%v): remove --join, or join with an empty --data and empty disks",
				block.ErrPrecondition, i.Data, own, i.Join, err)
		}
		return nil
	})
}

// joinCluster registers this server with the cluster, without disks, because opening them requires
// the cluster's parameters. After a refusal, a data directory that was empty is left empty.
func (i *identity) joinCluster(ctx context.Context) error {
	if !i.joining() {
		return nil
	}
	i.WaitFor("the cluster has not accepted this server yet")
	if err := i.checkClusterToJoin(ctx); err != nil {
		return err
	}
	directory, err := consensus.EnterEpoch(i.raftDir(), i.Node, i.cluster, i.epoch)
	if err != nil {
		return err
	}
	node := i.describe(net.JoinHostPort(i.Advertise, strconv.Itoa(i.Ports.Raft)), directory)
	err = i.retryAtPeers(ctx, apiclient.CallTimeout, func(ctx context.Context, c *client.Client) error { return i.registerIfAbsent(ctx, c, node) })
	if err != nil && !apiclient.Transient(err) && i.origin == consensus.Blank {
		err = errors.Join(err, consensus.Withdraw(i.raftDir()))
	}
	return err
}

// registerIfAbsent registers a server without disks. It leaves an existing registration alone,
// since replacing it would drop the disks registered in the meantime.
func (i *identity) registerIfAbsent(ctx context.Context, c *client.Client, node *metapb.Node) error {
	r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
	if err != nil || slices.ContainsFunc(r.GetNodes(), func(n *metapb.Node) bool {
		return n.GetName() == node.GetName() && n.GetDirectory() == node.GetDirectory() &&
			n.GetReadmission().GetStage() != metapb.Readmission_AWAITS_SERVER
	}) {
		return err
	}
	_, err = c.RegisterNode(ctx, &metapb.RegisterNodeRequest{Node: node, ClusterId: i.cluster.String(), Joining: true, Readmit: i.Readmit})
	return err
}

// rejoinIfRemoved tries rejoin once, and returns only errors that must stop the server. A refused
// certificate alone is not one: either side's TLS state may be stale, and the quorum may need this
// server.
func (p *controlPlane) rejoinIfRemoved(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	err := p.identity.enrolled(ctx, p.rejoin)
	switch {
	case apiclient.Transient(err):
		return nil
	case errors.Is(err, block.ErrPermission) && !trust.SaysRemoved(err, p.Node):
		p.log.Warn("cannot authenticate with the --join servers; still waiting for a leader", "err", err)
		return nil
	}
	return err
}

// rejoin registers a server that was removed while it was down. It calls the --join servers
// directly: no leader contacts a removed server, so its own service cannot forward the request.
func (p *controlPlane) rejoin(ctx context.Context) error {
	return p.identity.contactEach(ctx, func(ctx context.Context, c *client.Client) error {
		return p.identity.registerIfAbsent(ctx, c, p.ownNode())
	})
}

// exchangeAddresses exchanges Raft addresses with the --join servers. If all servers have changed
// address, the log holds only stale addresses and there is no leader to correct them. It fails only
// if another server uses this server's name.
func (p *controlPlane) exchangeAddresses(ctx context.Context) error {
	for _, address := range p.joinAddresses() {
		err := p.identity.contact(ctx, []string{address}, p.locate)
		if errors.Is(err, block.ErrInUse) {
			return err
		}
		if err != nil {
			p.log.Debug("cannot get peer addresses from a --join server", "address", address, "err", err)
		}
	}
	return nil
}

func (p *controlPlane) locate(ctx context.Context, c *client.Client) error {
	r, err := c.Locate(ctx, &metapb.LocateRequest{
		ClusterId: p.identity.cluster.String(), Node: p.Node, RaftAddress: p.consensus.Address(),
		Directory: p.consensus.Directory().String(), Process: p.process.String(),
	})
	for node, at := range r.GetRaftAddresses() {
		p.consensus.Find(node, at, false)
	}
	return err
}
