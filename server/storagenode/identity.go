package storagenode

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/csi/kube/kubetrust"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/security/trust"
)

// identity says which cluster a server belongs to, and proves that to other servers. It joins,
// enrolls and keeps the TLS state. None of this needs the server's own Raft node.
type identity struct {
	*environment

	origin    consensus.Origin // of the data directory, at the start
	directory block.UUID       // its id; zero until the Raft node runs
	cluster   block.ClusterID
	epoch     block.MetadataEpoch

	trust   *trust.Keeper
	tlsLost bool // at the start, the data directory had lost its TLS state
	guards  map[trust.Port]*socket.Guard
	kube    *kubetrust.Client // nil without --kube-trust
}

func (i *identity) readOrigin(context.Context) (err error) {
	if i.origin, i.cluster, err = consensus.OriginOf(i.raftDir()); err == nil {
		i.epoch, err = consensus.EpochOf(i.raftDir())
	}
	if err != nil {
		return fmt.Errorf("--data %s: %w", i.Data, err)
	}
	return i.checkNotSuperseded()
}

// dial returns a client of some metadata servers, with this server's identity.
func (i *identity) dial(addresses ...string) (*client.Client, error) {
	return client.Dial(addresses, client.WithTLS(i.trust), client.InEpoch(i.epoch))
}

// retryAtPeers calls f against the --join servers until it succeeds or fails permanently.
func (i *identity) retryAtPeers(ctx context.Context, limit time.Duration, f func(context.Context, *client.Client) error) error {
	c, err := i.dial(i.joinAddresses()...)
	if err != nil {
		return err
	}
	defer c.Close()
	return i.retryJoin(ctx, func() error {
		call, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		return f(call, c)
	})
}

// retryJoin is apiclient.Retry with a warning for each failure.
func (i *identity) retryJoin(ctx context.Context, f func() error) error {
	return apiclient.Retry(ctx, func() error {
		err := f()
		if apiclient.Transient(err) && ctx.Err() == nil {
			i.log.Warn("cannot join the cluster yet; retrying", "join", i.Join, "err", err)
		}
		return err
	})
}

// contact runs f with a client of some servers, within apiclient.ContactTimeout.
func (i *identity) contact(ctx context.Context, addresses []string, f func(context.Context, *client.Client) error) error {
	c, err := i.dial(addresses...)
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
func (i *identity) contactEach(ctx context.Context, f func(context.Context, *client.Client) error) (err error) {
	var calls sync.WaitGroup
	defer calls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	addresses := i.joinAddresses()
	results := make(chan error, len(addresses))
	for _, address := range addresses {
		calls.Go(func() { results <- i.contact(ctx, []string{address}, f) })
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
