package daemons

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/demo"
	"github.com/gabion-storage/gabion/internal/units"
)

const demoHelp = `Run a half-minute demonstration on this machine. It starts three servers on
loopback, in two racks, and creates a volume with a replica on each. It
attaches, writes and verifies the volume, and grows it while it is in use. Every
connection uses mutual TLS.

It corrupts a block in a replica's image file, which Gabion detects and repairs.
It then kills a secondary replica's server during writes, restarts it, and waits
for the resync. Next it kills the primary: another server takes over, and every
byte is verified. Finally a fourth server joins in a third rack, and Gabion
moves a replica to it.

The demo does not need root. It works in a temporary directory, which it removes
at the end.`

// DemoCommand returns `gabion demo`.
func DemoCommand(a *app.App) *cobra.Command {
	var keep bool
	amount := int64(128 << 20)
	cmd := &cobra.Command{
		Use: "demo", Short: "Demonstrate failover, repair and growth on this machine, without root", Long: demoHelp, Args: cobra.NoArgs,
		RunE: a.Action(func(ctx context.Context, _ []string) error {
			a.Servers = "the demo's servers" // for the message about a timeout
			return demo.Run(ctx, demo.Config{Out: a.Out, Bytes: amount, Keep: keep, Timeout: a.Timeout})
		}),
	}
	cmd.Flags().BoolVar(&keep, "keep", false, "leave the servers, the volume and a web page running, and print how to use them")
	cmd.Flags().Var(app.SizeFlag(&amount, units.ParseSize), "write", "`SIZE` of the data to write and verify, from 8MiB to 1GiB")
	return cmd
}
