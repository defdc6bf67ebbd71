// Package security defines `gabion tls`, `token` and `credentials`.
package security

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const tlsWaitHelp = `

The command names what it waits for on standard error, until --timeout. Repeat it
to resume.`

// TLSCommand returns `gabion tls`.
func TLSCommand(a *app.App) *cobra.Command {
	return app.Group("tls", "Show, enable and require TLS, and rotate the CA",
		tlsStatusCommand(a), tlsEnableCommand(a), tlsRequireCommand(a), tlsAllowPlainCommand(a), tlsSetCommand(a), tlsRotateCommand(a))
}

func tlsEnableCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "enable", Short: "Create the cluster CA, and accept TLS as well as plain connections", Args: cobra.NoArgs,
		Long: `Create the cluster CA, and switch the connections between servers to TLS. All
servers must be up. Nothing restarts, and plain clients keep working until
"gabion tls require". TLS cannot be turned off again.` + tlsWaitHelp,
		RunE: makeOptional(a, metapb.TLSMode_TLS_OFF),
	}
}

func tlsRequireCommand(a *app.App) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use: "require", Short: "Refuse connections without TLS", Args: cobra.NoArgs,
		Long: `Refuse connections without TLS, once no plain connection is left. Give every
client credentials first, including those that are not connected now. To keep
plain NBD clients, run "gabion tls set --plain-nbd" first.` + tlsWaitHelp,
		RunE: a.Action(func(ctx context.Context, _ []string) error {
			return configureTLS(ctx, a, &metapb.ConfigureTLSRequest{Mode: metapb.TLSMode_TLS_REQUIRED.Enum(), Force: force}, showMode)
		}),
	}
	cmd.Flags().BoolVar(&force, "force", false, "disconnect the remaining plain clients")
	return cmd
}

// configureTLS is changeTLS for a request that does not depend on the present settings.
func configureTLS(ctx context.Context, a *app.App, in *metapb.ConfigureTLSRequest, show func(*app.Table, tlsView)) error {
	request := func(ctx context.Context, c metapb.MetadataClient, _ *metapb.Trust) error {
		_, err := c.ConfigureTLS(ctx, in)
		return err
	}
	return changeTLS(ctx, a, tlsChange{request: request, show: show})
}

func tlsAllowPlainCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "allow-plain", Short: "Accept connections without TLS again", Args: cobra.NoArgs,
		Long: `Accept connections without TLS again. Any host that reaches a server can then
read and delete every volume. Servers keep using TLS among themselves.`,
		RunE: makeOptional(a, metapb.TLSMode_TLS_REQUIRED),
	}
}

// makeOptional makes TLS optional, but only from one mode: `enable` must not weaken a cluster that
// requires TLS, and `allow-plain` must not enable it.
func makeOptional(a *app.App, from metapb.TLSMode) app.RunFunc {
	request := func(ctx context.Context, c metapb.MetadataClient, now *metapb.Trust) (err error) {
		if now.GetMode() == from {
			_, err = c.ConfigureTLS(ctx, &metapb.ConfigureTLSRequest{Mode: metapb.TLSMode_TLS_OPTIONAL.Enum()})
		}
		return err
	}
	return a.Action(func(ctx context.Context, _ []string) error {
		return changeTLS(ctx, a, tlsChange{request: request, show: showMode})
	})
}

func tlsSetCommand(a *app.App) *cobra.Command {
	var in metapb.ConfigureTLSRequest
	var plainNBD bool
	var lifetime time.Duration
	cmd := &cobra.Command{
		Use: "set", Short: "Allow plain NBD, or change the lifetime of certificates", Args: cobra.NoArgs,
		Long: `Allow plain NBD, or change the lifetime of certificates.

Kernel devices are plain while plain NBD is allowed. To end that, pass
--plain-nbd=false --force: they pause for about 10 s and reconnect with TLS.`,
		Example: "  gabion tls set --plain-nbd=false --certificate-lifetime 30d",
	}
	f := cmd.Flags()
	f.BoolVar(&plainNBD, "plain-nbd", false, "admit NBD clients without TLS, and connect kernel devices without it;\nvolume data and attachment tokens then cross the network in the clear")
	f.Var(app.LifetimeFlag(&lifetime), "certificate-lifetime", "lifetime of new certificates, from 5s to 10 years")
	f.BoolVar(&in.Force, "force", false, "with --plain-nbd=false: disconnect the remaining plain NBD clients")
	cmd.RunE = a.Action(func(ctx context.Context, _ []string) error {
		if f.Changed("plain-nbd") {
			in.PlainNbd = &plainNBD
		}
		if lifetime != 0 {
			in.CertificateLifetime = new(int64(lifetime))
		}
		if in.PlainNbd == nil && in.CertificateLifetime == nil {
			return process.Usagef("nothing to change: give --plain-nbd or --certificate-lifetime")
		}
		return configureTLS(ctx, a, &in, showTLSSettings)
	})
	return cmd
}

// rotationTimeout exceeds the time for which a rotation waits for a dead Kubernetes node.
const rotationTimeout = 10 * time.Minute

func tlsRotateCommand(a *app.App) *cobra.Command {
	var in metapb.RotateCARequest
	cmd := &cobra.Command{
		Use: "rotate-ca", Short: "Replace the cluster CA and all its certificates", Args: cobra.NoArgs,
		Long: `Replace the cluster CA, or resume a rotation that is in progress. No connection
is interrupted. The old CA is trusted until every server and every unexpired
client has a new certificate.

Servers, attachd and the CSI driver renew theirs within seconds, and this command
renews those of the user who runs it. Any other file is renewed by the next command
that uses it, such as "gabion credentials renew".` + tlsWaitHelp + " Here --timeout is 10m by default.",
		PreRun: func(cmd *cobra.Command, _ []string) {
			if !cmd.Flags().Changed("timeout") {
				a.Timeout = rotationTimeout
			}
		},
		RunE: a.Action(func(ctx context.Context, _ []string) error {
			return changeTLS(ctx, a, tlsChange{
				request: func(ctx context.Context, c metapb.MetadataClient, now *metapb.Trust) error {
					if in.Ca == nil { // only once, so that a retry starts no second rotation
						in.Ca = oldestCA(now)
					}
					return rotate(ctx, a, c, &in)
				},
				pending: tlsView.awaitedByRotation,
				// Renewing once more makes the files stop trusting the old CA.
				finish: func(ctx context.Context, c metapb.MetadataClient) error { return renewOwn(ctx, a, c) },
				show:   func(t *app.Table, v tlsView) { t.Line(fmt.Sprintf("the CA is replaced; the new one is %.16s", v.CA)) },
			})
		}),
	}
	cmd.Flags().BoolVar(&in.Force, "force", false, "wait only for the servers, and lock out the clients that have not renewed")
	return cmd
}

// rotate renews this user's credentials before it applies force, which would lock them out.
func rotate(ctx context.Context, a *app.App, c metapb.MetadataClient, in *metapb.RotateCARequest) error {
	if _, err := c.RotateCA(ctx, &metapb.RotateCARequest{Ca: in.GetCa()}); err != nil {
		return err
	}
	if err := renewOwn(ctx, a, c); err != nil {
		return err
	}
	_, err := c.RotateCA(ctx, in)
	return err
}

func oldestCA(t *metapb.Trust) []byte {
	if len(t.GetPreviousCa()) > 0 {
		return t.GetPreviousCa()
	}
	return t.GetCa()
}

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
	show    func(*app.Table, tlsView)

	accepted bool     // the request has succeeded
	view     tlsView  // as last read
	awaited  []string // as last found
}

// changeTLS requests a change, and shows progress on standard error until it is complete. Each poll
// connects again, because the change may alter how this command has to connect.
func changeTLS(ctx context.Context, a *app.App, change tlsChange) error {
	ctx, cancel := apiclient.WithLimit(ctx, a.Timeout)
	defer cancel()
	display := progress.Display{Out: a.Err}
	for ; ctx.Err() == nil; wait.Sleep(ctx, tlsPollInterval) {
		err := a.WithClientFor(ctx, apiclient.CallTimeout, change.poll)
		switch {
		case err == nil && len(change.awaited) == 0:
			return a.Print(change.view, func(t *app.Table) { change.show(t, change.view) })
		case err == nil:
			display.Explain(strings.Join(change.awaited, "; "))
		case change.view.Mode == "": // no server has ever answered
			return err
		case ctx.Err() != nil, errors.Is(err, context.DeadlineExceeded):
		case apiclient.Transient(err), errors.Is(err, block.ErrInUse):
			display.Explain(err.Error())
		default:
			return err
		}
	}
	return fmt.Errorf("%w: %s; repeat the command to resume",
		progress.Stopped(ctx),
		app.Choose(change.accepted, "the change continues in the background, as `gabion tls status` shows", "the cluster has not accepted the change"))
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
		return orAwaitLeader(v.serversBehind(true))
	}
	return v.serversBehind(false)
}

// awaitedByRotation returns why the previous CA is still trusted.
func (v tlsView) awaitedByRotation() []string {
	if v.Rotation == nil {
		return nil
	}
	awaited := v.serversBehind(true)
	if clients := v.Rotation.Outdated; len(clients) > 0 {
		awaited = append(awaited, text.FirstFew(view.All(text.Quote, clients), clientsNamed)+" must renew: run `gabion credentials renew` there, or revoke them")
	}
	return orAwaitLeader(awaited)
}

// serversBehind describes the servers that do not use the latest settings.
func (v tlsView) serversBehind(includeDown bool) (awaited []string) {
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

func orAwaitLeader(awaited []string) []string {
	if len(awaited) == 0 {
		return []string{"all are ready, and the leader finishes within seconds"}
	}
	return awaited
}
