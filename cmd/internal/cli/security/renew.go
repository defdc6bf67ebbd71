package security

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

func credentialsRenewCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "renew [PATH]", Short: "Renew credentials if they are due", Args: cobra.MaximumNArgs(1),
		Long: `Renew a credentials file or directory if half of its lifetime has passed or the
CA has changed. It needs no other credentials. Without PATH, renew the file that
commands use, and the directories that "gabion attach" created by default.

Every command renews the file that it uses. Run this one daily for credentials
that are rarely used, or used only by qemu or libnbd. Expired credentials cannot
be renewed.`,
		RunE: a.Action(func(ctx context.Context, paths []string) (err error) {
			if len(paths) == 0 {
				if paths, err = ownPaths(ctx, a); err != nil {
					return err
				}
			}
			return renewAll(ctx, a, paths)
		}),
	}
}

// ownPaths returns where this user's credentials for the cluster are stored.
func ownPaths(ctx context.Context, a *app.App) (paths []string, err error) {
	err = a.Connect(ctx, a.Timeout, a.FindCredentials, func(ctx context.Context, c *client.Client) error {
		if a.Identity.Path() != "" {
			paths = append(paths, a.Identity.Path())
		}
		dirs, err := attachDirs(ctx, c)
		paths = append(paths, dirs...)
		return err
	})
	if err == nil && len(paths) == 0 {
		err = fmt.Errorf("%w: this user has no credentials file, and servers renew their own certificates: name a PATH", block.ErrNotFound)
	}
	return paths, err
}

// attachDirs returns the directories that attach created for this user and cluster. A user who
// cannot find or read their parent has none.
func attachDirs(ctx context.Context, c metapb.MetadataClient) (paths []string, err error) {
	status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
	if apiclient.Transient(err) { // the directories may exist
		return nil, err
	}
	root, err := nbdRoot(status.GetClusterId())
	if err != nil {
		return nil, ctx.Err()
	}
	entries, _ := os.ReadDir(root)
	for _, e := range entries {
		if path := filepath.Join(root, e.Name()); hasLayoutFile(path, pki.NBDLayout) {
			paths = append(paths, path)
		}
	}
	return paths, nil
}

// renewOwn renews the command's credentials and the attachDirs. It returns a failure that may pass,
// and prints the others.
func renewOwn(ctx context.Context, a *app.App, c metapb.MetadataClient) error {
	errs := []error{a.Identity.Renew(ctx, c)}
	dirs, err := attachDirs(ctx, c)
	errs = append(errs, err)
	for _, dir := range dirs {
		_, err := renewAt(ctx, a, dir)
		errs = append(errs, err)
	}
	for _, err := range errs {
		if apiclient.Transient(err) {
			return err
		} else if err != nil {
			a.Notice(err.Error())
		}
	}
	return nil
}

// renewAll continues after a failure, and prints the credentials that are in order.
func renewAll(ctx context.Context, a *app.App, paths []string) error {
	views := []storedView{}
	var failed error
	for _, path := range paths {
		stored, err := renewAt(ctx, a, path)
		if failed = errors.Join(failed, err); err == nil {
			views = append(views, stored)
		}
	}
	return errors.Join(failed, a.PrintEach(views, views, func(v storedView) string {
		return v.sentence(app.Choose(v.Renewed, "renewed", app.Choose(v.External, "not renewed by the cluster", "not due")))
	}))
}

// renewAt renews the credentials at a path, over a connection of their own.
func renewAt(ctx context.Context, a *app.App, path string) (storedView, error) {
	source := credentials.At(filepath.Clean(path))
	before, err := source.Current()
	if err != nil {
		return storedView{}, err
	}
	err = a.Connect(ctx, a.Timeout, source.CommandOptions, func(ctx context.Context, c *client.Client) error {
		return source.Renew(ctx, c)
	})
	if err != nil {
		return storedView{}, fmt.Errorf("credentials %s: %w", path, err)
	}
	after, err := source.Current()
	if err != nil {
		return storedView{}, err
	}
	stored := viewStored(after, path)
	stored.Renewed, stored.External = !after.Leaf().Equal(before.Leaf()), !credentials.Renewable(after)
	return stored, nil
}
