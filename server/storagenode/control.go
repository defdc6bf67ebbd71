package storagenode

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/raft/security/trust"
	"github.com/gabion-storage/gabion/raft/service"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
)

// controlPlane is a server's Raft node and metadata service.
type controlPlane struct {
	*environment
	identity *identity

	consensus  *consensus.Node
	service    *service.Service
	client     *client.Client // of this server's own service
	geometry   block.Geometry
	readmitted bool                             // and has yet to report its disks
	newerEpoch atomic.Pointer[metapb.Condition] // see watchEpoch
}

func (p *controlPlane) startConsensus(context.Context) (err error) {
	config := consensus.Config{
		Dir: p.raftDir(), Node: p.Node, Bootstrap: p.Bootstrap,
		Listen:    net.JoinHostPort(p.Listen, strconv.Itoa(p.Ports.Raft)),
		Advertise: net.JoinHostPort(p.Advertise, strconv.Itoa(p.Ports.Raft)),
		Machine:   p.machine, Guard: p.identity.guards[trust.Raft], Log: p.log,
	}
	if p.Ports.Raft == 0 {
		config.Advertise = ""
	}
	if p.identity.origin == consensus.Blank && !p.identity.joining() {
		config.Cluster = block.ClusterID{UUID: block.NewUUID()}
	}
	if p.consensus, err = consensus.Open(config); errors.Is(err, syscall.ENOSPC) {
		return fmt.Errorf("--data %s is full: free space on its file system: %w", p.Data, err)
	} else if err != nil {
		return err
	}
	p.identity.cluster, p.identity.directory = p.consensus.Cluster(), p.consensus.Directory()
	scrubs := func(m process.Scrape) { scrubMetrics(m, p.volumesIfLeader()) }
	p.registry.MustRegister(process.Collector(p.raftMetrics, p.claimMetrics, p.revertMetrics, scrubs))
	return nil
}

func (p *controlPlane) stopConsensus(context.Context) error { return p.consensus.Close() }

// watchConsensus stops the server if it cannot apply a committed entry, because its state would
// diverge from the cluster's.
func (p *controlPlane) watchConsensus(ctx context.Context) {
	select {
	case <-p.consensus.Failed():
		p.group.Fail(p.consensus.Err())
	case <-ctx.Done():
	}
}

func (p *controlPlane) startService(ctx context.Context, config service.Config) (err error) {
	p.service = service.New(config)
	p.serve(func() error { return p.service.Serve(p.listeners.metadata) })
	if p.client, err = p.identity.dial(p.ownAddress()); err != nil {
		return errors.Join(err, p.stopService(ctx))
	}
	if err := p.awaitCluster(ctx); err != nil {
		return errors.Join(err, p.stopService(ctx))
	}
	p.geometry = p.machine.View().Geometry()
	return nil
}

// leaderWarningDelay is how long startup waits for a leader before it logs a warning.
const leaderWarningDelay = 10 * time.Second

// awaitCluster waits until the metadata service has a leader and the cluster is initialized.
func (p *controlPlane) awaitCluster(ctx context.Context) error {
	waits := "no Raft leader has contacted this server at " + p.consensus.Address() + " yet"
	p.WaitFor(waits)
	late := time.AfterFunc(leaderWarningDelay, func() {
		p.log.Warn(waits + ": a quorum of voters must be running and able to reach that address; check --listen, --advertise and the firewall. " +
			"If the cluster was rebuilt with `gabion metadata recover`, move raft/ out of --data and join again")
	})
	defer late.Stop()
	return apiclient.Retry(ctx, func() error {
		call, cancel := context.WithTimeout(ctx, apiclient.ContactTimeout)
		defer cancel()
		r, err := p.client.ListNodes(call, &metapb.ListNodesRequest{}) // linearizable; fails until initialization
		if err == nil {
			err = p.findOwnNode(call, r.GetNodes())
		}
		if apiclient.Transient(err) && ctx.Err() == nil {
			if refusal := p.exchangeAddresses(ctx); refusal != nil {
				return refusal
			}
			if refusal := p.rejoinIfRemoved(ctx); refusal != nil {
				return refusal
			}
		}
		return err
	})
}

func (p *controlPlane) stopService(ctx context.Context) error {
	var err error
	if p.client != nil {
		err = p.client.Close()
	}
	p.service.Stop(ctx)
	p.serving.Wait()
	return err
}

// ownNode returns this node's registration.
func (p *controlPlane) ownNode() *metapb.Node {
	return p.describe(p.consensus.Address(), p.consensus.Directory())
}

// metadata adapts the metadata API for this server's disks and volumes.
func (p *controlPlane) metadata() adapt.Metadata {
	return adapt.Metadata{API: p.client, Node: p.Node, Process: p.process}
}

func (p *controlPlane) knowsLeader() bool {
	leader, _ := p.consensus.Leader()
	return leader != ""
}

// whileLed returns a context that ends when the cluster has been without a leader for longer than
// an election takes, as when all servers stop together.
func (p *controlPlane) whileLed(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		wait.Until(ctx, handoverPollInterval, func() bool { return !wait.Within(ctx, handoverTimeout, handoverPollInterval, p.knowsLeader) })
	}()
	return ctx, cancel
}

// What follows lets a server learn its metadata epoch, and notice that a recovery has ended it.

// epochInterval is the pause between two searches for a newer epoch.
const epochInterval = 2 * time.Second

// epochAnswer is what the server at an address says about itself. It is not authenticated.
type epochAnswer struct {
	*metapb.GetEpochResponse
	address string
	leaf    *x509.Certificate // the server has this certificate's key; nil without TLS
	earlier bool              // it runs a release without epochs, and told nothing else
	foreign bool              // it belongs to another cluster
}

// askEpochs asks several addresses at once, and returns the answers of the cluster's servers.
func askEpochs(ctx context.Context, cluster block.ClusterID, addresses []string, useTLS bool) []epochAnswer {
	addresses = slices.Compact(slices.Sorted(slices.Values(addresses)))
	answers := atOnce(addresses, func(address string) epochAnswer { return askEpoch(ctx, cluster, address, useTLS) })
	return slices.DeleteFunc(answers, func(a epochAnswer) bool { return a.GetEpochResponse == nil })
}

// askEpoch accepts any certificate, because every epoch has its own CA. The answer has no response
// unless a server of the cluster gave one.
func askEpoch(ctx context.Context, cluster block.ClusterID, address string, useTLS bool) epochAnswer {
	var leaf atomic.Pointer[x509.Certificate]
	c, err := dialUnauthenticated(address, useTLS, func(chain []*x509.Certificate) error {
		if !leaf.CompareAndSwap(nil, chain[0]) && !leaf.Load().Equal(chain[0]) {
			return errCertificateChanged
		}
		return nil
	})
	if err != nil {
		return epochAnswer{}
	}
	defer c.Close()
	r, err := metapb.NewMetadataClient(c).GetEpoch(ctx, &metapb.GetEpochRequest{ClusterId: cluster.String()})
	if status.Code(err) == codes.Unimplemented {
		return epochAnswer{GetEpochResponse: &metapb.GetEpochResponse{}, address: address, earlier: true}
	}
	if err != nil {
		return epochAnswer{foreign: status.Code(err) == codes.NotFound}
	}
	return epochAnswer{GetEpochResponse: r, address: address, leaf: leaf.Load()}
}

// dialUnauthenticated connects without a certificate. Unlike a client.Client, the connection does not
// retry a server that is down.
func dialUnauthenticated(address string, useTLS bool, verify func([]*x509.Certificate) error) (*grpc.ClientConn, error) {
	var policy socket.DialPolicy
	if useTLS {
		policy = socket.Fixed(pki.DialTLS(pki.ServerName, verify))
	}
	return grpc.NewClient("passthrough:///"+address, append(client.DialOptions(), client.WithTLS(policy))...)
}

// errCertificateChanged keeps an answer from being credited to the peer of another connection.
var errCertificateChanged = errors.New("the server presented another certificate than before")

// watchEpoch stops this server when it learns that the cluster was recovered without it. If the
// source of that news is not authenticated, it only reports it.
func (p *controlPlane) watchEpoch(ctx context.Context) {
	warnings := rate.Sometimes{Interval: time.Minute}
	for ctx.Err() == nil {
		wait.Sleep(ctx, epochInterval)
		useTLS := p.identity.trust.Mode() >= metapb.TLSMode_TLS_OPTIONAL
		round, cancel := context.WithTimeout(ctx, apiclient.ContactTimeout)
		answers := askEpochs(round, p.identity.cluster, p.silentPeers(), useTLS)
		cancel()
		var news *metapb.Condition
		for _, a := range answers {
			if a.GetNumber() <= p.identity.epoch.Number {
				continue
			}
			err := service.Superseded(p.identity.epoch, a.Epoch(), a.GetNode())
			if !useTLS || p.identity.trust.IsServerKey(a.leaf) {
				p.group.Fail(errors.Join(err, atomicfile.Write(p.supersededFile(), []byte(a.Epoch().String()+"\n"))))
				return
			}
			warnings.Do(func() {
				p.log.Error("an unauthenticated server reports a newer metadata epoch", "address", a.address, "err", err)
			})
			news = condition(metapb.Condition_ERROR, "node "+p.Node,
				"An unauthenticated server at "+a.address+" reports that the cluster was recovered into metadata epoch "+a.Epoch().String()+".",
				"If so, stop this server, move raft/ out of its --data, and start it with --join and a new join token.")
		}
		p.newerEpoch.Store(news)
	}
}

// supersededFile names the newer epoch that watchEpoch has found. It keeps old voters under a
// supervisor from serving clients between their restarts.
func (c *Config) supersededFile() string { return filepath.Join(c.raftDir(), "superseded") }

// checkNotSuperseded refuses a data directory that has a supersededFile.
func (c *Config) checkNotSuperseded() error {
	if _, err := os.Stat(c.supersededFile()); err == nil {
		return fmt.Errorf("%w: %s records that the cluster was recovered without this server: "+
			"move raft/ out of its --data, and start it with --join (and a new join token, with TLS)", block.ErrPrecondition, c.supersededFile())
	}
	return nil
}

// silentPeers returns the metadata addresses of the servers that may be in another epoch: all known
// ones without a leader, those that do not answer Raft on the leader, and none on a follower.
func (p *controlPlane) silentPeers() (addresses []string) {
	leader, _ := p.consensus.Leader()
	if leader != "" && leader != p.Node {
		return nil
	}
	for _, n := range p.machine.View().Nodes() {
		if n.GetName() != p.Node && time.Since(p.consensus.LastAnswer(n.GetName())) > epochInterval {
			addresses = append(addresses, n.GetMetadataAddress())
		}
	}
	if leader != "" {
		return addresses
	}
	remembered, _ := p.identity.trust.Peers() // catchUpTLS reports the error
	return slices.Concat(addresses, p.joinAddresses(), remembered)
}

// epochConditions returns what watchEpoch has to report.
func (p *controlPlane) epochConditions() []*metapb.Condition {
	if c := p.newerEpoch.Load(); c != nil {
		return []*metapb.Condition{c}
	}
	return nil
}
