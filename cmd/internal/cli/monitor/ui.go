package monitor

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/cli/backup"
	"github.com/gabion-storage/gabion/cmd/internal/web"
	"github.com/gabion-storage/gabion/csi/kube/kubetrust"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const uiHelp = `Serve a read-only web page of the cluster, print its address, and run until
interrupted. The page uses this command's credentials; read-only ones suffice.

By default it listens on loopback. The address then contains a secret, which is
new at every start. From another machine, use ssh -L or kubectl port-forward.
Any other address needs --password-file, and either --tls-dir or --plain-http.

The page lists the backups in the servers' target "default", and in those that a
schedule or a standby uses. With --target, it lists only those in that target of
the servers, directory or bucket.`

// UICommand returns `gabion ui`.
func UICommand(a *app.App) *cobra.Command {
	var access web.Access
	cmd := &cobra.Command{Use: "ui", Short: "Serve a read-only web page of the cluster on this machine", Long: uiHelp, Args: cobra.NoArgs}
	f := cmd.Flags()
	f.StringVar(&access.Address, "listen", "127.0.0.1:7490", "`HOST:PORT` of the page; port 0 selects a free one")
	f.StringVar(&access.PasswordFile, "password-file", "", "require a login with the password in `FILE`, and any user name")
	f.StringVar(&access.TLSDir, "tls-dir", "", "serve HTTPS with tls.crt and tls.key in `DIR`")
	f.BoolVar(&access.PlainHTTP, "plain-http", false, "allow unencrypted logins from other machines, such as a proxy that has TLS")
	pod := addPodFlags(f)
	target := app.AddTargetFlags(cmd)
	cmd.RunE = a.Action(func(ctx context.Context, _ []string) error {
		l, err := web.Listen(access)
		if err != nil {
			return err
		}
		defer l.Close()
		var config web.Config
		if target.URL != "" { // a pod has no credentials yet, and must start without the servers
			if config.Target, err = backup.TargetName(ctx, a, target, !pod.Enabled()); err != nil {
				return err
			}
		}
		if config.Target == "" {
			config.Backups = target.Target
		}
		serve := func(ctx context.Context, c *client.Client) error {
			if err := printURL(a, l.URL); err != nil {
				return err
			}
			config.Cluster = c
			return web.Serve(ctx, l, config)
		}
		if pod.Enabled() {
			return withEnrolledClient(ctx, a, *pod, serve)
		}
		return a.WithClientFor(ctx, 0, serve)
	})
	return cmd
}

// addPodFlags adds the flags with which the chart's pod gets read-only credentials.
func addPodFlags(f *pflag.FlagSet) *kubetrust.Plugin {
	p := &kubetrust.Plugin{Identity: &metapb.Identity{Role: metapb.Identity_READ_ONLY}}
	f.Var(&p.Release, "kube-trust", "`NAMESPACE/NAME` of the chart's installation: get read-only credentials as its pod")
	f.StringVar(&p.Identity.Name, "pod", "", "with --kube-trust: this pod's `NAME`")
	f.StringVar(&p.Dir, "state", "/run/gabion/ui", "with --kube-trust: `DIR` for the credentials")
	f.StringVar(&p.TokenFile, "kube-token-file", "/var/run/secrets/gabion/token", "with --kube-trust: `FILE` with this pod's ServiceAccount token")
	f.StringVar(&p.Kubeconfig, "kubeconfig", "", "with --kube-trust: kubeconfig `FILE` (default the pod's ServiceAccount)")
	return p
}

// withEnrolledClient calls f at once. Until the pod has enrolled, the client's calls say why not.
func withEnrolledClient(ctx context.Context, a *app.App, pod kubetrust.Plugin, f func(context.Context, *client.Client) error) error {
	if pod.Identity.GetName() == "" || a.Credentials != "" {
		return process.Usagef("--kube-trust needs --pod, and replaces --credentials")
	}
	if err := process.CheckServers("--server", a.Servers); err != nil {
		return err
	}
	pod.Servers = strings.Split(a.Servers, ",")
	enrollment, err := kubetrust.OpenEnrollment(pod)
	if err != nil {
		return err
	}
	c, err := client.Dial(pod.Servers, enrollment.DialOptions()...)
	if err != nil {
		return err
	}
	defer c.Close()
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	running.Go(func() { enrollment.Run(ctx, c, slog.New(slog.NewJSONHandler(a.Err, nil))) })
	return f(ctx, c)
}

// printURL prints one line in either format, so that a script can read it while the command runs.
func printURL(a *app.App, url string) error {
	if a.WantsJSON() {
		return app.WriteJSON(a.Out, map[string]string{"url": url}, "")
	}
	_, err := fmt.Fprintln(a.Out, url)
	return err
}
