package storagenode

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/raft/security/trust"
	"github.com/gabion-storage/gabion/raft/service"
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

// enroll registers this server's keys at the --join servers, and adopts the cluster's TLS state.
func (i *identity) enroll(ctx context.Context) error {
	request := &metapb.EnrollRequest{Identity: &metapb.Identity{Role: metapb.Identity_SERVER, Name: i.Node}}
	request.Readmit = i.Readmit && i.joining()
	if !i.directory.IsZero() {
		request.Directory = i.directory.String()
	} else if i.tlsLost { // the directory's id shows that this is still the same server
		directory, err := consensus.EnterEpoch(i.raftDir(), i.Node, i.cluster, i.epoch)
		if err != nil {
			return err
		}
		request.Directory = directory.String()
	}
	return i.retryJoin(ctx, func() error {
		config, err := i.addEnrollmentProof(ctx, request)
		if err != nil {
			return err
		}
		if config == nil {
			return i.checkPlain()
		}
		return i.enrollWith(ctx, config, request)
	})
}

// enrolled runs a step of joining. It enrolls first if this server has no TLS state, and again if
// the cluster has dropped its key, as after a removal or a long interruption.
func (i *identity) enrolled(ctx context.Context, step func(context.Context) error) error {
	if !i.canEnroll() || i.trust.Stored() == nil && !i.joining() {
		return step(ctx)
	}
	var refusal error
	if i.trust.Stored() != nil {
		if refusal = step(ctx); !errors.Is(refusal, block.ErrPermission) {
			return refusal
		}
	}
	if err := i.enroll(ctx); isRetired(err) {
		return err
	} else if err != nil {
		return errors.Join(refusal, err)
	}
	return step(ctx)
}

// addEnrollmentProof adds this server's proof to a request, and returns the configuration that
// authenticates the cluster. That is nil if Kubernetes says that the cluster's TLS is off.
func (i *identity) addEnrollmentProof(ctx context.Context, request *metapb.EnrollRequest) (*tls.Config, error) {
	switch {
	case i.hasJoinToken():
		token, err := i.joinToken()
		request.Proof = &metapb.EnrollRequest_JoinSecret{JoinSecret: token.Secret}
		return token.ClientTLS(), err
	case i.KubeTrust.Enabled():
		cas, token, err := i.kubeEnrollment(ctx)
		if len(cas) == 0 {
			return nil, err
		}
		request.Proof = &metapb.EnrollRequest_KubernetesToken{KubernetesToken: token}
		return pki.AnonymousTLS(cas), err
	}
	external, err := i.trust.External()
	return external.ClientTLS(), err
}

func (i *identity) enrollWith(ctx context.Context, config *tls.Config, request *metapb.EnrollRequest) error {
	keys, err := i.trust.Keys()
	if err != nil {
		return err
	}
	request.PublicKey, request.SealingKey = keys.PublicDER, keys.SealingKey()
	c, err := client.Dial(i.joinAddresses(), client.WithTLS(socket.Fixed(config)), client.InEpoch(i.epoch))
	if err != nil {
		return err
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	r, err := c.Enroll(ctx, request)
	if err != nil {
		return err
	}
	if r.GetSecurity().GetVersion() == 0 {
		return fmt.Errorf("%w: the cluster accepted this server, but sent no TLS state", block.ErrInvalid)
	}
	return i.trust.Adopt(r.GetSecurity())
}

func (i *identity) connectKube(context.Context) (err error) {
	if i.KubeTrust.Enabled() {
		i.kube, err = i.KubeTrust.Release.Connect(i.Kube.ConfigFile)
	}
	return err
}

func (i *identity) closeKube(context.Context) error {
	if i.kube == nil {
		return nil
	}
	return i.kube.Close()
}

// tokenReviewer returns nil without --kube-trust.
func (i *identity) tokenReviewer() service.TokenReviewer {
	if i.kube == nil {
		return nil
	}
	return i.kube
}

// kubeEnrollment waits for the ConfigMap, and returns what a new server needs to enroll. It returns
// no CAs if the cluster's TLS is off.
func (i *identity) kubeEnrollment(ctx context.Context) (cas []*x509.Certificate, token string, err error) {
	r, err := i.kube.Await(ctx, i.log)
	if err != nil || len(r.CAs) == 0 {
		return nil, "", err
	}
	token, err = i.KubeTrust.Token()
	return r.CAs, token, err
}

// publishTrust keeps the ConfigMap current. It needs the cluster's id, but no quorum.
func (i *identity) publishTrust(ctx context.Context) {
	if i.kube != nil {
		i.kube.KeepPublished(ctx, i.cluster, i.trust, i.log)
	}
}
