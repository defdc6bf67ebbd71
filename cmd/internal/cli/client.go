package cli

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const defaultServer = "127.0.0.1:7400"

// withClient runs f with a client of the metadata service, within --timeout.
func (a *app) withClient(ctx context.Context, f func(ctx context.Context, c *client.Client) error) error {
	return process.WithClient(ctx, a.servers, a.timeout, f)
}

// errorMessage returns the text to print for err.
func (a *app) errorMessage(err error) string {
	var call *metapb.Error
	switch {
	case errors.Is(err, context.DeadlineExceeded) && !errors.As(err, &call): // a local timeout
		return fmt.Sprintf("no answer within %v: %v; wait longer with --timeout", a.timeout, err)
	case errors.Is(err, context.DeadlineExceeded) && errors.Is(err, block.ErrUnknown):
		return fmt.Sprintf("no answer within %v: the operation may or may not have been applied; check its result, or retry with a longer --timeout", a.timeout)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Sprintf("no answer within %v from %s: wait longer with --timeout", a.timeout, a.servers)
	case errors.Is(err, context.Canceled):
		return "interrupted"
	}
	return err.Error()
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
