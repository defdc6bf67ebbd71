package monitor

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/web"
	"github.com/gabion-storage/gabion/raft/client"
)

const uiHelp = `Serve a read-only web page of the cluster, print its address, and run until
interrupted. The page uses this command's credentials; read-only ones suffice.

It listens only on loopback and has no login, so every user of this machine can
read it. Reach it from another machine with ssh -L or kubectl port-forward.

With --target, the page also lists each volume's backups in that target.`

// UICommand returns `gabion ui`.
func UICommand(a *app.App) *cobra.Command {
	var listen string
	cmd := &cobra.Command{Use: "ui", Short: "Serve a read-only web page of the cluster on this machine", Long: uiHelp, Args: cobra.NoArgs}
	cmd.Flags().StringVar(&listen, "listen", "127.0.0.1:7490", "loopback `HOST:PORT` of the page; port 0 selects a free one")
	target := app.AddTargetFlags(cmd)
	cmd.RunE = a.Action(func(ctx context.Context, _ []string) error {
		if target.URL != "" {
			if err := target.Check(); err != nil {
				return err
			}
		}
		l, err := web.Listen(listen)
		if err != nil {
			return err
		}
		defer l.Close()
		return a.WithClientFor(ctx, 0, func(ctx context.Context, c *client.Client) error {
			if err := printURL(a, "http://"+l.Addr().String()+"/"); err != nil {
				return err
			}
			return web.Serve(ctx, l, web.Config{Cluster: c, Backups: target.Target})
		})
	})
	return cmd
}

// printURL prints one line in either format, so that a script can read it while the command runs.
func printURL(a *app.App, url string) error {
	if a.WantsJSON() {
		return app.WriteJSON(a.Out, map[string]string{"url": url}, "")
	}
	_, err := fmt.Fprintln(a.Out, url)
	return err
}
