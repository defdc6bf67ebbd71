package security

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/raft/view"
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
	v := credentialView{c.GetIdentity().Text(), fmt.Sprintf("%x", c.GetFingerprint()), "valid", view.Time(c.GetExpiresAt()), c.GetKubernetes()}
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
	return fmt.Sprintf("the credentials of %s in %s are %s; they are valid until %s", text.Quote(v.Identity), text.Quote(v.Path), state, app.LocalTime(v.ExpiresAt))
}

// CredentialsCommand returns `gabion credentials`.
func CredentialsCommand(a *app.App) *cobra.Command {
	cmd := app.Group("credentials", "Create, list, renew and revoke the credentials of clients",
		credentialsCreateCommand(a), credentialsListCommand(a), credentialsRenewCommand(a), credentialsRevokeCommand(a))
	cmd.Long = cmd.Short + `.

A command uses the first of these:
  1. --credentials or GABION_CREDENTIALS
  2. the credentials of a server on this machine that --server names
  3. ~/.config/gabion/credentials.pem
  4. none, and no TLS`
	return cmd
}

func credentialsListCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List the registered keys and the revoked identities", Args: cobra.NoArgs,
		Long: `List the registered keys and the revoked identities. The state "outdated" means
that a CA rotation waits for the client to renew its certificate. The cluster
does not know the certificates of an external CA.`,
		RunE: a.CallAction(metapb.MetadataClient.GetTLS, func(_ context.Context, _ *client.Client, r *metapb.GetTLSResponse) error {
			views := view.All(viewCredential, r.GetSecurity().GetCredentials())
			for _, id := range r.GetSecurity().GetRevoked() {
				views = append(views, credentialView{Identity: id.Text(), State: "revoked"})
			}
			slices.SortStableFunc(views, func(a, b credentialView) int { return cmp.Compare(a.Identity, b.Identity) })
			return a.Print(views, func(t *app.Table) {
				t.Row("IDENTITY", "KEY", "STATE", "EXPIRES")
				for _, v := range views {
					t.Row(text.Quote(v.Identity), fmt.Sprintf("%.16s", v.Fingerprint), v.State, app.LocalTime(v.ExpiresAt))
				}
			})
		}),
	}
}

func credentialsRevokeCommand(a *app.App) *cobra.Command {
	var in metapb.RevokeCredentialRequest
	cmd := &cobra.Command{
		Use: "revoke ROLE:NAME", Short: "Lock out an identity and close its connections", Args: identityArgument(&in.Identity),
		Long: `Lock out an identity and close its connections, including those of its devices.
This covers all its keys, its certificates from an external CA, and enrollment
through Kubernetes. To lock out a server, use "gabion node remove".`,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error { return revoke(ctx, a, c, &in) }),
	}
	cmd.Flags().BoolVar(&in.Undo, "undo", false, "admit the identity again, including any certificate that your own CA gave it")
	return cmd
}

func revoke(ctx context.Context, a *app.App, c metapb.MetadataClient, in *metapb.RevokeCredentialRequest) error {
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
		a.Notice(name + " has no registered key: unless an external CA certifies it, check the spelling with `gabion credentials list`")
	}
	return a.PrintLine(revocationView{id.Text(), !in.GetUndo()},
		name+app.Choose(in.GetUndo(), " is no longer revoked; its old keys stay invalid, unless your own CA certified them", " is revoked"))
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

const credentialsCreateHelp = `Create a key and a certificate for a client. The roles are:

  admin       everything
  read-only   status, lists and events
  controller  the CSI controller
  node        attachd, the CSI node plugin and NBD clients; NAME is the consumer's

The file renews itself whenever it is used in the second half of its lifetime.
Create one for each machine: a CA rotation does not wait for copies. If FILE is a
directory or ends with a slash, it gets the three files that qemu and libnbd read.`

func credentialsCreateCommand(a *app.App) *cobra.Command {
	var id *metapb.Identity
	var path string
	var lifetime time.Duration
	var force bool
	cmd := &cobra.Command{
		Use: "create ROLE:NAME --file FILE", Short: "Create a credentials file for a client", Long: credentialsCreateHelp, Args: identityArgument(&id),
		Example: "  gabion credentials create admin:alice --file alice.pem",
		RunE: a.Action(func(ctx context.Context, _ []string) error {
			switch path {
			case "":
				return process.Usagef("missing --file: name the file to write, or - for standard output")
			case "-":
				return issue(ctx, a, credentials.At(""), id, lifetime)
			}
			release, err := reserve(path, force)
			if err != nil {
				return err
			}
			defer release()
			return issue(ctx, a, credentials.At(path), id, lifetime)
		}),
	}
	f := cmd.Flags()
	f.StringVar(&path, "file", "", "the `FILE` to write, or - for standard output")
	f.Var(app.LifetimeFlag(&lifetime), "valid-for", "lifetime of the certificate and of each renewal (default the cluster's)")
	f.BoolVar(&force, "force", false, "replace an existing file; its key stays valid until it expires or is revoked")
	return cmd
}

func issue(ctx context.Context, a *app.App, to *credentials.Source, id *metapb.Identity, lifetime time.Duration) error {
	err := a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
		return to.Issue(ctx, c, id, lifetime)
	})
	if err != nil {
		return err
	}
	created, err := to.Current()
	if err != nil {
		return err
	}
	stored := viewStored(created, to.Path())
	if stored.Path != "" {
		return a.PrintLine(stored, stored.sentence("ready"))
	}
	text, err := created.Encode()
	if err != nil {
		return err
	}
	stored.PEM = string(text)
	return a.PrintLine(stored, strings.TrimSpace(stored.PEM))
}

// reserve claims a path for new credentials before the cluster registers their key. The function
// release removes a file that reserve created and that is still empty.
func reserve(path string, force bool) (release func(), err error) {
	release = func() {}
	switch info, missing := os.Stat(path); {
	case strings.HasSuffix(path, "/") || missing == nil && info.IsDir():
		err = reserveDir(path, force)
	case missing == nil && !info.Mode().IsRegular():
		err = errors.New("not a regular file: for standard output, use --file -")
	case missing != nil || !force:
		var f *os.File
		if f, err = os.OpenFile(path, os.O_CREATE|os.O_EXCL, 0o600); err == nil {
			release, err = func() { removeIfEmpty(path) }, f.Close()
		}
	default: // the new key would inherit the permissions
		err = os.Chmod(path, 0o600)
	}
	switch {
	case errors.Is(err, fs.ErrExist):
		return nil, fmt.Errorf("%w: %s: choose another --file, or replace it with --force", block.ErrExists, path)
	case err != nil:
		return nil, fmt.Errorf("%w: --file %s: %w", block.ErrInvalid, path, err)
	}
	return release, nil
}

func reserveDir(path string, force bool) error {
	if !force && (hasLayoutFile(path, pki.NBDLayout) || hasLayoutFile(path, pki.CertManagerLayout)) {
		return fs.ErrExist
	}
	if err := os.MkdirAll(path, 0o700); err != nil {
		return err
	}
	return unix.Access(path, unix.W_OK)
}

func removeIfEmpty(path string) {
	if info, err := os.Stat(path); err == nil && info.Size() == 0 {
		_ = os.Remove(path) // the command has already failed for another reason
	}
}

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
