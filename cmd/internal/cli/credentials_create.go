package cli

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/security/credentials"
	"github.com/gabion-storage/gabion/internal/security/pki"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const credentialsCreateHelp = `Create a key and a certificate for a client. The roles are:

  admin       everything
  read-only   status, lists and events
  controller  the CSI controller
  node        attachd, the CSI node plugin and NBD clients; NAME is the consumer's

The file renews itself whenever it is used in the second half of its lifetime.
Create one for each machine: a CA rotation does not wait for copies. If FILE is a
directory or ends with a slash, it gets the three files that qemu and libnbd read.`

func (a *app) credentialsCreateCommand() *cobra.Command {
	var id *metapb.Identity
	var path string
	var lifetime time.Duration
	var force bool
	cmd := &cobra.Command{
		Use: "create ROLE:NAME --file FILE", Short: "Create a credentials file for a client", Long: credentialsCreateHelp, Args: identityArgument(&id),
		Example: "  gabion credentials create admin:alice --file alice.pem",
		RunE: a.action(func(ctx context.Context, _ []string) error {
			switch path {
			case "":
				return process.Usagef("missing --file: name the file to write, or - for standard output")
			case "-":
				return a.issue(ctx, credentials.At(""), id, lifetime)
			}
			release, err := reserve(path, force)
			if err != nil {
				return err
			}
			defer release()
			return a.issue(ctx, credentials.At(path), id, lifetime)
		}),
	}
	f := cmd.Flags()
	f.StringVar(&path, "file", "", "the `FILE` to write, or - for standard output")
	f.Var(lifetimeFlag{&lifetime}, "valid-for", "lifetime of the certificate and of each renewal (default the cluster's)")
	f.BoolVar(&force, "force", false, "replace an existing file; its key stays valid until it expires or is revoked")
	return cmd
}

func (a *app) issue(ctx context.Context, to *credentials.Source, id *metapb.Identity, lifetime time.Duration) error {
	err := a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
		return to.Issue(ctx, c, id, lifetime)
	})
	if err != nil {
		return err
	}
	created, err := to.Current()
	if err != nil {
		return err
	}
	view := viewStored(created, to.Path())
	if view.Path != "" {
		return a.printLine(view, view.sentence("ready"))
	}
	text, err := created.Encode()
	if err != nil {
		return err
	}
	view.PEM = string(text)
	return a.printLine(view, strings.TrimSpace(view.PEM))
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
	if !force && (holds(path, pki.NBDLayout) || holds(path, pki.CertManagerLayout)) {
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
