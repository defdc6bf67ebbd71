package storagenode

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/raft/service"
)

// This file lets a server learn its metadata epoch, and notice that a recovery has ended it.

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
