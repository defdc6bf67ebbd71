package storagenode

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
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
