package cli

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const tlsWaitHelp = `

The command names what it waits for on standard error, until --timeout. Repeat it
to resume.`

func (a *app) tlsCommand() *cobra.Command {
	return group("tls", "Show, enable and require TLS, and rotate the CA",
		a.tlsStatusCommand(), a.tlsEnableCommand(), a.tlsRequireCommand(), a.tlsAllowPlainCommand(), a.tlsSetCommand(), a.tlsRotateCommand())
}

func (a *app) tlsEnableCommand() *cobra.Command {
	return &cobra.Command{
		Use: "enable", Short: "Create the cluster CA, and accept TLS as well as plain connections", Args: cobra.NoArgs,
		Long: `Create the cluster CA, and switch the connections between servers to TLS. All
servers must be up. Nothing restarts, and plain clients keep working until
"gabion tls require". TLS cannot be turned off again.` + tlsWaitHelp,
		RunE: a.action(func(ctx context.Context, _ []string) error {
			return a.changeTLS(ctx, tlsChange{
				request: func(ctx context.Context, c metapb.MetadataClient, now *metapb.Trust) error {
					if now.GetMode() != metapb.TLSMode_TLS_OFF {
						return nil // the same request would weaken a cluster that requires TLS
					}
					return setMode(ctx, c, metapb.TLSMode_TLS_OPTIONAL, false)
				},
				show: showMode,
			})
		}),
	}
}

func (a *app) tlsRequireCommand() *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use: "require", Short: "Refuse connections without TLS", Args: cobra.NoArgs,
		Long: `Refuse connections without TLS, once no plain connection is left. Give every
client credentials first, including those that are not connected now. To keep
plain NBD clients, run "gabion tls set --plain-nbd" first.` + tlsWaitHelp,
		RunE: a.action(func(ctx context.Context, _ []string) error {
			return a.changeTLS(ctx, tlsChange{
				request: func(ctx context.Context, c metapb.MetadataClient, _ *metapb.Trust) error {
					return setMode(ctx, c, metapb.TLSMode_TLS_REQUIRED, force)
				},
				show: showMode,
			})
		}),
	}
	cmd.Flags().BoolVar(&force, "force", false, "disconnect the remaining plain clients")
	return cmd
}

func (a *app) tlsAllowPlainCommand() *cobra.Command {
	return &cobra.Command{
		Use: "allow-plain", Short: "Accept connections without TLS again", Args: cobra.NoArgs,
		Long: `Accept connections without TLS again. Any host that reaches a server can then
read and delete every volume. Servers keep using TLS among themselves.`,
		RunE: a.action(func(ctx context.Context, _ []string) error {
			return a.changeTLS(ctx, tlsChange{
				request: func(ctx context.Context, c metapb.MetadataClient, now *metapb.Trust) error {
					if now.GetMode() != metapb.TLSMode_TLS_REQUIRED {
						return nil // the same request would enable TLS
					}
					return setMode(ctx, c, metapb.TLSMode_TLS_OPTIONAL, false)
				},
				show: showMode,
			})
		}),
	}
}

func setMode(ctx context.Context, c metapb.MetadataClient, mode metapb.TLSMode, force bool) error {
	_, err := c.ConfigureTLS(ctx, &metapb.ConfigureTLSRequest{Mode: &mode, Force: force})
	return err
}

func (a *app) tlsSetCommand() *cobra.Command {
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
	f.Var(lifetimeFlag{&lifetime}, "certificate-lifetime", "lifetime of new certificates, from 5s to 10 years")
	f.BoolVar(&in.Force, "force", false, "with --plain-nbd=false: disconnect the remaining plain NBD clients")
	cmd.RunE = a.action(func(ctx context.Context, _ []string) error {
		if f.Changed("plain-nbd") {
			in.PlainNbd = &plainNBD
		}
		if lifetime != 0 {
			in.CertificateLifetime = new(int64(lifetime))
		}
		if in.PlainNbd == nil && in.CertificateLifetime == nil {
			return process.Usagef("nothing to change: give --plain-nbd or --certificate-lifetime")
		}
		return a.changeTLS(ctx, tlsChange{
			request: func(ctx context.Context, c metapb.MetadataClient, _ *metapb.Trust) error {
				_, err := c.ConfigureTLS(ctx, &in)
				return err
			},
			show: showTLSSettings,
		})
	})
	return cmd
}

// rotationTimeout exceeds the time for which a rotation waits for a dead Kubernetes node.
const rotationTimeout = 10 * time.Minute

func (a *app) tlsRotateCommand() *cobra.Command {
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
				a.timeout = rotationTimeout
			}
		},
		RunE: a.action(func(ctx context.Context, _ []string) error {
			return a.changeTLS(ctx, tlsChange{
				request: func(ctx context.Context, c metapb.MetadataClient, now *metapb.Trust) error {
					if in.Ca == nil { // only once, so that a retry starts no second rotation
						in.Ca = oldestCA(now)
					}
					return a.rotate(ctx, c, &in)
				},
				pending: tlsView.awaitedByRotation,
				// Renewing once more makes the files stop trusting the old CA.
				finish: func(ctx context.Context, c metapb.MetadataClient) error { return a.renewOwn(ctx, c) },
				show:   func(t *table, v tlsView) { t.line(fmt.Sprintf("the CA is replaced; the new one is %.16s", v.CA)) },
			})
		}),
	}
	cmd.Flags().BoolVar(&in.Force, "force", false, "wait only for the servers, and lock out the clients that have not renewed")
	return cmd
}

// rotate renews this user's credentials before it applies force, which would lock them out.
func (a *app) rotate(ctx context.Context, c metapb.MetadataClient, in *metapb.RotateCARequest) error {
	if _, err := c.RotateCA(ctx, &metapb.RotateCARequest{Ca: in.GetCa()}); err != nil {
		return err
	}
	if err := a.renewOwn(ctx, c); err != nil {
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
