package cluster

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
)

// readmissionView is the JSON of `gabion node readmit`.
type readmissionView struct {
	nodeView
	Token string `json:"token,omitempty"` // absent: TLS is off
}

func nodeReadmitCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "readmit NAME", Short: "Let a reinstalled or replaced machine join under its old name", Args: nodeArgument,
		Long: `Let a server with an empty --data join under the name of a node that is down.
The node's old data directory can never be used again.

Disks that return with the server keep their data, and resync only the writes
that they missed. The replicas of its other disks are rebuilt at once.

With TLS, the command prints the server's join token on standard output.`,
		Example: "  gabion node readmit n3\n  gabion node readmit n3 | ssh n3 'umask 077; cat > /etc/gabion-token'",
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
			return readmit(ctx, a, c, args[0])
		}),
	}
}

func readmit(ctx context.Context, a *app.App, c *client.Client, name string) error {
	if _, err := app.FindNode(ctx, c, name); err != nil {
		return err
	}
	token, err := tokenIfNeeded(ctx, c) // first, because the readmission cannot be undone
	if err != nil {
		return err
	}
	n, err := c.ReadmitNode(ctx, &metapb.ReadmitNodeRequest{Name: name})
	if err != nil {
		return err
	}
	shown, next := readmissionView{viewNode(n), token}, "node "+name+" is readmitted: start its server with --join"
	if token == "" {
		return a.PrintLine(shown, next+" and an empty --data")
	}
	a.Notice(next + ", an empty --data and this token")
	a.Notice("its old data directory holds the CA key: unless that was erased, run `gabion tls rotate-ca` when the server has joined")
	return a.PrintLine(shown, token)
}

// tokenIfNeeded returns a new join token, or "" if TLS is off.
func tokenIfNeeded(ctx context.Context, c *client.Client) (string, error) {
	status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil || status.GetTlsMode() == metapb.TLSMode_TLS_OFF {
		return "", err
	}
	token, _, err := credentials.CreateJoinToken(ctx, c, metapb.DefaultJoinTokenLifetime)
	if err != nil {
		return "", err
	}
	return token.Reveal(), nil
}
