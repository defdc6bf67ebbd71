package security

import (
	"context"
	"errors"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
)

type tokenView struct {
	Token     string    `json:"token"`
	ExpiresAt time.Time `json:"expires_at"`
}

// TokenCommand returns `gabion token`.
func TokenCommand(a *app.App) *cobra.Command {
	return app.Group("token", "Create and revoke the tokens with which servers join", tokenCreateCommand(a), tokenRevokeCommand(a))
}

func tokenCreateCommand(a *app.App) *cobra.Command {
	lifetime := metapb.DefaultJoinTokenLifetime
	cmd := &cobra.Command{
		Use: "create", Short: "Print a token with which servers can join", Args: cobra.NoArgs,
		Long: `Print a token with which any number of servers can join until it expires, a server
is removed or the CA is rotated. Pass it to "gabion server" with
--join-token-file or in GABION_JOIN_TOKEN.

Keep it secret: a server has full access to the cluster.`,
		Example: "  gabion token create | ssh n2 'umask 077; cat > /etc/gabion-token'",
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			token, expiry, err := credentials.CreateJoinToken(ctx, c, lifetime)
			if err != nil {
				return err
			}
			return a.PrintLine(tokenView{token.Reveal(), expiry}, token.Reveal())
		}),
	}
	cmd.Flags().Var(app.LifetimeFlag(&lifetime), "valid-for", "how long servers can join with the token")
	return cmd
}

func tokenRevokeCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "revoke", Short: "Invalidate all join tokens",
		Long: "Invalidate all join tokens. Servers that have joined are not affected.",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 0 { // cobra's error would repeat a token
				return errors.New("this command takes no argument: it revokes all join tokens")
			}
			return nil
		},
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			if _, err := c.RevokeJoinTokens(ctx, &metapb.RevokeJoinTokensRequest{}); err != nil {
				return err
			}
			return a.PrintLine(revocationView{Revoked: true}, "all join tokens are revoked")
		}),
	}
}
