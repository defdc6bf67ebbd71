package cli

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/demo"
)

const demoHelp = `A guided tour on this machine, in half a minute: three servers on loopback, as if
each were a rack, and a volume with a copy on each. It is created, attached,
written and verified, and grown while it is in use. Then a server that has a copy
is killed under writes and catches up when it is back. Last the one that serves
the volume is killed: another goes on, and every byte is verified. Nothing needs
root; everything is in a temporary directory and is removed at the end.`

func (a *app) demoCommand() *cobra.Command {
	var keep bool
	amount := int64(128 << 20)
	cmd := &cobra.Command{
		Use: "demo", Short: "A guided tour on this machine, without root", Long: demoHelp, Args: cobra.NoArgs,
		RunE: a.action(func(ctx context.Context, _ []string) error {
			a.servers = "the demo's servers" // for the message about a timeout
			return demo.Run(ctx, demo.Config{Out: a.out, Bytes: amount, Keep: keep, Timeout: a.timeout})
		}),
	}
	cmd.Flags().BoolVar(&keep, "keep", false, "leave the servers and the volume running, and print how to use them")
	cmd.Flags().Var(sizeFlag{&amount}, "write", "`SIZE` of what is written and verified, at most 1GiB")
	return cmd
}
