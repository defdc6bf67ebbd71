package security

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/filelock"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// noNBDCredentials is the value of --nbd-credentials for a client that has its own, or needs none.
const noNBDCredentials = "none"

// NBDAccess decides whether a consumer's NBD client uses TLS, and provides its credentials. They
// have the role node, so the client gets none of the rights of the user who runs the command.
func NBDAccess(ctx context.Context, a *app.App, c metapb.MetadataClient, r *metapb.AttachResponse, dir string) (apiclient.NBDAccess, error) {
	consumer := r.GetAttachment().GetNode()
	own, err := a.Identity.Current()
	secure := own != nil && !a.Identity.PlainNBD()
	switch {
	case err != nil, dir == noNBDCredentials, dir == "" && !secure:
		return apiclient.NBDAccess{TLS: secure}, err
	case own == nil:
		return apiclient.NBDAccess{}, fmt.Errorf("%w: --nbd-credentials needs a connection with TLS: see `gabion tls status` and --credentials", block.ErrPrecondition)
	}
	d := nbdDir{id: &metapb.Identity{Role: metapb.Identity_NODE, Name: consumer}, own: own, chosen: dir != ""}
	if d.chosen {
		d.path, err = filepath.Abs(dir)
	} else if dir, err = nbdRoot(r.GetClusterId()); err == nil {
		d.path = filepath.Join(dir, "node-"+url.PathEscape(consumer))
	}
	if err == nil {
		err = renewOrIssue(ctx, a, c, d)
	}
	// The default directory may be unavailable, as in a container with a read-only file system.
	if err != nil && !d.chosen && ctx.Err() == nil && !errors.Is(err, block.ErrPermission) {
		a.Notice(fmt.Sprintf("the nbds URIs name no credentials (%v): choose a directory with --nbd-credentials; the UNIX socket needs none", err))
		return apiclient.NBDAccess{TLS: true}, nil
	}
	return apiclient.NBDAccess{TLS: true, Dir: d.path}, err
}

// CheckNBDAccess returns the refusals of NBDAccess that can be known before the volume is attached.
// It issues no credentials.
func CheckNBDAccess(ctx context.Context, a *app.App, c metapb.MetadataClient, consumer, dir string) error {
	own, err := a.Identity.Current()
	if err != nil || dir == noNBDCredentials {
		return err
	}
	id := &metapb.Identity{Role: metapb.Identity_NODE, Name: consumer}
	planned := &metapb.AttachResponse{Attachment: &metapb.Attachment{Node: consumer}}
	if own != nil {
		r, err := c.GetTLS(ctx, &metapb.GetTLSRequest{})
		switch {
		case err != nil:
			return err
		case slices.ContainsFunc(r.GetSecurity().GetRevoked(), id.Equal):
			status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
			if err != nil {
				return err
			}
			planned.ClusterId = status.GetClusterId() // it names the default directory
		case dir == "":
			return nil
		default:
			return cmp.Or(nbdDir{path: dir, chosen: true, id: id}.check(), checkWritable(dir))
		}
	}
	// Without TLS, and for a revoked consumer, NBDAccess itself issues nothing.
	_, err = NBDAccess(ctx, a, c, planned, dir)
	return err
}

// checkWritable refuses a directory that has no credentials and could not store any.
func checkWritable(dir string) error {
	for path := dir; !hasLayoutFile(dir, pki.NBDLayout); path = filepath.Dir(path) {
		err := unix.Access(path+"/", unix.W_OK)
		if err == nil {
			break
		}
		if !errors.Is(err, unix.ENOENT) || path == filepath.Dir(path) {
			return fmt.Errorf("%w: --nbd-credentials %s: %w", block.ErrInvalid, dir, err)
		}
	}
	return nil
}

// nbdRoot returns the parent of the directories that attach creates for this cluster.
func nbdRoot(clusterID string) (string, error) {
	cluster, err := block.ParseUUID(clusterID)
	if err != nil {
		return "", err
	}
	dir, err := credentials.UserDir()
	return filepath.Join(dir, "nbd", fmt.Sprintf("%.8s", cluster)), err
}

// nbdDir is a directory for a consumer's credentials.
type nbdDir struct {
	path   string
	chosen bool // by the user, so it may hold something else
	id     *metapb.Identity
	own    *pki.Credentials // of this command
}

// check refuses a directory that holds other credentials.
func (d nbdDir) check() error {
	if hasLayoutFile(d.path, pki.CertManagerLayout) && !hasLayoutFile(d.path, pki.NBDLayout) {
		return fmt.Errorf("%w: NBD clients cannot read %s: they need %s, %s and %s", block.ErrInvalid, d.path, pki.NBDLayout.Chain, pki.NBDLayout.Key, pki.NBDLayout.CAs)
	}
	if old, err := pki.Load(d.path); err == nil && d.chosen && old.Identity.GetRole() == metapb.Identity_NODE && !old.Identity.Equal(d.id) {
		return fmt.Errorf("%w: %s holds the credentials of %s, which cannot open an attachment of %s: choose another directory",
			block.ErrExists, d.path, old.Identity.Text(), d.id.Text())
	}
	return nil
}

// renewOrIssue renews the credentials in a directory, or creates them if it has no valid ones.
func renewOrIssue(ctx context.Context, a *app.App, c metapb.MetadataClient, d nbdDir) error {
	lock, err := lockDir(ctx, d.path)
	if err != nil {
		return err
	}
	defer lock.Close()
	if err := d.check(); err != nil {
		return err
	}
	if hasLayoutFile(d.path, pki.NBDLayout) {
		_, err := renewAt(ctx, a, d.path)
		switch {
		case app.IsUnstored(err):
			a.Notice(err.Error())
			return nil
		case !errors.Is(err, block.ErrPermission) && !errors.Is(err, block.ErrInvalid), !d.replaceable():
			return err
		}
	}
	return issueInto(ctx, a, c, d)
}

// issueInto does not readmit a revoked consumer, which takes an explicit command. A node cannot
// issue credentials, so its NBD client gets a copy of its own.
func issueInto(ctx context.Context, a *app.App, c metapb.MetadataClient, d nbdDir) error {
	if d.own.Identity.Equal(d.id) {
		return pki.NBDLayout.Save(d.path, d.own)
	}
	r, err := c.GetTLS(ctx, &metapb.GetTLSRequest{})
	if err != nil {
		return err
	}
	if slices.ContainsFunc(r.GetSecurity().GetRevoked(), d.id.Equal) {
		return fmt.Errorf("%w: %s is revoked: to admit it again, run `gabion credentials revoke %s --undo`",
			block.ErrPermission, d.id.Text(), text.ShellWord(d.id.Text()))
	}
	if hasLayoutFile(d.path, pki.NBDLayout) {
		a.Notice("replacing the credentials in " + d.path + ", which are no longer valid")
	}
	if err := unix.Access(d.path, unix.W_OK); err != nil { // before the cluster registers a key
		return fmt.Errorf("%w: %s: %w", block.ErrReadOnly, d.path, err)
	}
	return credentials.At(d.path).Issue(ctx, c, d.id, 0)
}

// replaceable reports whether the directory is known to belong to this consumer and cluster.
func (d nbdDir) replaceable() bool {
	old, err := pki.Load(d.path)
	return !d.chosen || err == nil && credentials.Renewable(old) && old.Identity.Equal(d.id) && slices.ContainsFunc(d.own.CAs, old.CAs[0].Equal)
}

// hasLayoutFile reports whether a directory has any file of a layout.
func hasLayoutFile(dir string, l pki.Layout) bool {
	return slices.ContainsFunc([]string{l.Chain, l.Key, l.CAs}, func(name string) bool {
		_, err := os.Lstat(filepath.Join(dir, name))
		return err == nil
	})
}

// lockDir creates and locks a directory, so that concurrent commands do not mix the files of two
// keys. It proceeds without the lock on a file system that has none.
func lockDir(ctx context.Context, path string) (*os.File, error) {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	dir, err := os.Open(path)
	for err == nil && errors.Is(filelock.Try(dir), filelock.ErrHeld) {
		if !wait.Sleep(ctx, 20*time.Millisecond) {
			return nil, errors.Join(fmt.Errorf("another process has locked %s: %w", path, ctx.Err()), dir.Close())
		}
	}
	return dir, err
}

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
