package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/security/pki"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

type (
	// credentialView is one key of an identity, or a revoked identity.
	credentialView struct {
		Identity    string    `json:"identity"`
		Fingerprint string    `json:"fingerprint,omitempty"`
		State       string    `json:"state"` // valid, outdated, expired or revoked
		ExpiresAt   time.Time `json:"expires_at,omitzero"`
		Kubernetes  bool      `json:"kubernetes,omitempty"` // enrolled with a ServiceAccount token
	}
	// storedView is credentials that the command created or renewed.
	storedView struct {
		credentialView
		Path     string `json:"path,omitempty"`
		PEM      string `json:"pem,omitempty"` // with --file -
		Renewed  bool   `json:"renewed,omitempty"`
		External bool   `json:"external,omitempty"` // an external CA or a server renews them
	}
	revocationView struct {
		Identity string `json:"identity,omitempty"`
		Revoked  bool   `json:"revoked"`
	}
)

const stateOutdated = "outdated"

func viewCredential(c *metapb.Credential) credentialView {
	v := credentialView{c.GetIdentity().Text(), fmt.Sprintf("%x", c.GetFingerprint()), "valid", unixTime(c.GetExpiresAt()), c.GetKubernetes()}
	switch {
	case !v.ExpiresAt.IsZero() && time.Now().After(v.ExpiresAt):
		v.State = "expired"
	case c.GetOutdated():
		v.State = stateOutdated
	}
	return v
}

func viewStored(c *pki.Credentials, path string) storedView {
	v := viewCredential(&metapb.Credential{Identity: c.Identity, Fingerprint: pki.Fingerprint(c.Key.PublicDER)})
	v.ExpiresAt = c.Leaf().NotAfter
	return storedView{credentialView: v, Path: path}
}

func (v storedView) sentence(state string) string {
	return fmt.Sprintf("the credentials of %s in %s are %s; they are valid until %s", text.Quote(v.Identity), text.Quote(v.Path), state, localTime(v.ExpiresAt))
}

func (a *app) credentialsCommand() *cobra.Command {
	cmd := group("credentials", "Create, list, renew and revoke the credentials of clients",
		a.credentialsCreateCommand(), a.credentialsListCommand(), a.credentialsRenewCommand(), a.credentialsRevokeCommand())
	cmd.Long = cmd.Short + `.

A command uses the first of these:
  1. --credentials or GABION_CREDENTIALS
  2. the credentials of a server on this machine that --server names
  3. ~/.config/gabion/credentials.pem
  4. none, and no TLS`
	return cmd
}

func (a *app) credentialsListCommand() *cobra.Command {
	return &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List the registered keys and the revoked identities", Args: cobra.NoArgs,
		Long: `List the registered keys and the revoked identities. The state "outdated" means
that a CA rotation waits for the client to renew its certificate. The cluster
does not know the certificates of an external CA.`,
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			r, err := c.GetTLS(ctx, &metapb.GetTLSRequest{})
			if err != nil {
				return err
			}
			views := viewAll(viewCredential, r.GetSecurity().GetCredentials())
			for _, id := range r.GetSecurity().GetRevoked() {
				views = append(views, credentialView{Identity: id.Text(), State: "revoked"})
			}
			slices.SortStableFunc(views, func(a, b credentialView) int { return cmp.Compare(a.Identity, b.Identity) })
			return a.print(views, func(t *table) {
				t.row("IDENTITY", "KEY", "STATE", "EXPIRES")
				for _, v := range views {
					t.row(text.Quote(v.Identity), fmt.Sprintf("%.16s", v.Fingerprint), v.State, localTime(v.ExpiresAt))
				}
			})
		}),
	}
}

func (a *app) credentialsRevokeCommand() *cobra.Command {
	var in metapb.RevokeCredentialRequest
	cmd := &cobra.Command{
		Use: "revoke ROLE:NAME", Short: "Lock out an identity and close its connections", Args: identityArgument(&in.Identity),
		Long: `Lock out an identity and close its connections, including those of its devices.
This covers all its keys, its certificates from an external CA, and enrollment
through Kubernetes. To lock out a server, use "gabion node remove".`,
		RunE: a.action(func(ctx context.Context, _ []string) error {
			return a.withClient(ctx, func(ctx context.Context, c *client.Client) error { return a.revoke(ctx, c, &in) })
		}),
	}
	cmd.Flags().BoolVar(&in.Undo, "undo", false, "admit the identity again, including any certificate that your own CA gave it")
	return cmd
}

func (a *app) revoke(ctx context.Context, c metapb.MetadataClient, in *metapb.RevokeCredentialRequest) error {
	before, err := c.GetTLS(ctx, &metapb.GetTLSRequest{})
	if err != nil {
		return err
	}
	if _, err := c.RevokeCredential(ctx, in); err != nil {
		return err
	}
	id, s := in.GetIdentity(), before.GetSecurity()
	name := text.Quote(id.Text())
	hadKey := slices.ContainsFunc(s.GetCredentials(), func(c *metapb.Credential) bool { return id.Equal(c.GetIdentity()) })
	if !hadKey && !slices.ContainsFunc(s.GetRevoked(), id.Equal) {
		a.notice(name + " has no registered key: unless an external CA certifies it, check the spelling with `gabion credentials list`")
	}
	return a.printLine(revocationView{id.Text(), !in.GetUndo()},
		name+choose(in.GetUndo(), " is no longer revoked; its old keys stay invalid, unless your own CA certified them", " is revoked"))
}

// identityArgument requires exactly one argument, and parses it into *id.
func identityArgument(id **metapb.Identity) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) (err error) {
		if len(args) != 1 {
			return fmt.Errorf("name one identity: %s ROLE:NAME", cmd.CommandPath())
		}
		*id, err = metapb.ParseIdentity(args[0])
		return err
	}
}
