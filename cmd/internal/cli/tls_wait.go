package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	tlsPollInterval = 250 * time.Millisecond
	clientsNamed    = 5 // of those that a rotation waits for
)

// tlsChange is a change of the TLS settings that takes time to reach all servers.
type tlsChange struct {
	// request is repeated while it fails for a reason that may pass.
	request func(ctx context.Context, c metapb.MetadataClient, now *metapb.Trust) error
	pending func(tlsView) []string                             // optional: what else to wait for
	finish  func(context.Context, metapb.MetadataClient) error // optional
	show    func(*table, tlsView)

	accepted bool     // the request has succeeded
	view     tlsView  // as last read
	awaited  []string // as last found
}

// changeTLS requests a change, and shows progress on standard error until it is complete. Each poll
// connects again, because the change may alter how this command has to connect.
func (a *app) changeTLS(ctx context.Context, change tlsChange) error {
	ctx, cancel := apiclient.WithLimit(ctx, a.timeout)
	defer cancel()
	display := progress{out: a.err}
	for ; ctx.Err() == nil; wait.Sleep(ctx, tlsPollInterval) {
		err := a.withClientFor(ctx, apiclient.CallTimeout, change.poll)
		switch {
		case err == nil && len(change.awaited) == 0:
			return a.print(change.view, func(t *table) { change.show(t, change.view) })
		case err == nil:
			display.explain(strings.Join(change.awaited, "; "))
		case change.view.Mode == "": // no server has ever answered
			return err
		case ctx.Err() != nil, errors.Is(err, context.DeadlineExceeded):
		case apiclient.Transient(err), errors.Is(err, block.ErrInUse):
			display.explain(err.Error())
		default:
			return err
		}
	}
	return fmt.Errorf("%s: %s; repeat the command to resume",
		stopReason(ctx),
		choose(change.accepted, "the change continues in the background, as `gabion tls status` shows", "the cluster has not accepted the change"))
}

func (t *tlsChange) poll(ctx context.Context, c *client.Client) error {
	if !t.accepted {
		if err := t.read(ctx, c); err != nil {
			return err
		}
		if err := t.request(ctx, c, t.view.trust); err != nil {
			return err
		}
		t.accepted = true
	}
	if err := t.read(ctx, c); err != nil {
		return err
	}
	t.awaited = nil
	if t.pending != nil {
		t.awaited = t.pending(t.view)
	}
	if len(t.awaited) == 0 {
		t.awaited = t.view.awaitedBySettings()
	}
	if len(t.awaited) == 0 && t.finish != nil {
		return t.finish(ctx, c)
	}
	return nil
}

func (t *tlsChange) read(ctx context.Context, c metapb.MetadataClient) error {
	r, err := c.GetTLS(ctx, &metapb.GetTLSRequest{})
	if err == nil {
		t.view = viewTLS(r)
	}
	return err
}

// awaitedBySettings returns why the settings are not in effect yet. Only the preparation waits for
// a server that is down; it gets any other change when it returns.
func (v tlsView) awaitedBySettings() []string {
	if v.trust.GetMode() == metapb.TLSMode_TLS_PREPARING {
		return orLeader(v.laggards(true))
	}
	return v.laggards(false)
}

// awaitedByRotation returns why the previous CA is still trusted.
func (v tlsView) awaitedByRotation() []string {
	if v.Rotation == nil {
		return nil
	}
	awaited := v.laggards(true)
	if clients := v.Rotation.Outdated; len(clients) > 0 {
		awaited = append(awaited, text.FirstFew(viewAll(text.Quote, clients), clientsNamed)+" must renew: run `gabion credentials renew` there, or revoke them")
	}
	return orLeader(awaited)
}

// laggards describes the servers that do not use the latest settings.
func (v tlsView) laggards(includeDown bool) (awaited []string) {
	for _, s := range v.Servers {
		switch {
		case s.Problem != "" && includeDown:
			awaited = append(awaited, "server "+s.Node+" does not answer: start or remove it")
		case s.Problem == "" && !s.Current:
			awaited = append(awaited, "server "+s.Node+" is applying the change")
		}
	}
	return awaited
}

func orLeader(awaited []string) []string {
	if len(awaited) == 0 {
		return []string{"all are ready, and the leader finishes within seconds"}
	}
	return awaited
}
