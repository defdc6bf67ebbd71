package cli

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/security/credentials"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const defaultServer = "127.0.0.1:7400"

// withClient runs f with a client of the metadata service, within --timeout.
func (a *app) withClient(ctx context.Context, f func(ctx context.Context, c *client.Client) error) error {
	return a.withClientFor(ctx, a.timeout, f)
}

// withClientFor is withClient with another time limit; 0 is none.
func (a *app) withClientFor(ctx context.Context, limit time.Duration, f func(ctx context.Context, c *client.Client) error) error {
	if a.connected != nil {
		ctx, cancel := apiclient.WithLimit(ctx, limit)
		defer cancel()
		return f(ctx, a.connected)
	}
	return apiclient.WithClient(ctx, a.servers, limit, a.findCredentials, func(ctx context.Context, c *client.Client) error {
		defer a.keepRenewed(ctx, c, limit)()
		return f(ctx, c)
	})
}

// withVolume is like withClient, for a command that acts on the volume with this name or id.
func (a *app) withVolume(ctx context.Context, name string, f func(context.Context, *client.Client, *metapb.GetVolumeResponse) error) error {
	return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
		found, err := a.findVolume(ctx, c, name)
		if err != nil {
			return err
		}
		return f(ctx, c, found)
	})
}

// findCredentials reads a user's file only once, since it may be a pipe.
func (a *app) findCredentials(ctx context.Context) ([]grpc.DialOption, error) {
	if a.identity == nil || a.identity.Empty() {
		source, err := credentials.Find(ctx, a.credentials, strings.Split(a.servers, ","))
		if err != nil {
			return nil, err
		}
		a.identity = source
	}
	return a.identity.CommandOptions(ctx)
}

// renewalLimit bounds the renewal before a command, which must also work without a Raft leader.
const renewalLimit = 2 * time.Second

// keepRenewed renews a credentials file now, and then in the background until stop is called. It
// reports only local failures; the command itself meets and reports the others.
func (a *app) keepRenewed(ctx context.Context, c *client.Client, limit time.Duration) (stop func()) {
	if a.identity.Path() == "" {
		return func() {}
	}
	first, cancel := context.WithTimeout(ctx, min(renewalLimit, cmp.Or(limit/4, renewalLimit)))
	defer cancel()
	if err := a.identity.Renew(first, c); isUnstored(err) {
		a.notice(err.Error())
	}
	ctx, end := context.WithCancel(ctx)
	var background sync.WaitGroup
	background.Go(func() {
		wait.Sleep(ctx, a.identity.Interval())
		a.identity.Run(ctx, c, slog.New(slog.DiscardHandler))
	})
	return func() { end(); background.Wait() }
}

// isUnstored reports whether a renewal failed only because its result cannot be stored.
func isUnstored(err error) bool {
	return errors.Is(err, block.ErrReadOnly) || errors.Is(err, block.ErrIO)
}

// findVolume resolves a name or an id to one volume, so that the caller can act on its id. It
// refuses text that is the name of one volume and the id of another. That includes deleted volumes,
// because a script may repeat a delete.
func (a *app) findVolume(ctx context.Context, c *client.Client, text string) (*metapb.GetVolumeResponse, error) {
	withID := &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: text}}
	_, notID := block.ParseUUID(text)
	if a.byID {
		if notID != nil {
			return nil, process.Usagef("--id %.60q: a volume id must be a UUID: see `gabion volume list`", text)
		}
		return c.GetVolume(ctx, withID)
	}
	called, err := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: text}})
	if notID != nil || err != nil && !errors.Is(err, block.ErrNotFound) {
		return called, err
	}
	if err != nil {
		return c.GetVolume(ctx, withID)
	}
	other, err := c.LookupVolume(ctx, &metapb.LookupVolumeRequest{VolumeId: text})
	if err != nil {
		return nil, err
	}
	if s := other.GetState(); s == metapb.LookupVolumeResponse_LIVE || s == metapb.LookupVolumeResponse_TOMBSTONE {
		return nil, process.Usagef("%s is both the name of one volume and the id of another, possibly deleted, volume: write --id %s for the former, or add --id for the latter",
			text, called.GetVolume().GetId())
	}
	return called, nil
}

func byID(v *metapb.GetVolumeResponse) *metapb.VolumeRef {
	return &metapb.VolumeRef{Id: v.GetVolume().GetId()}
}
