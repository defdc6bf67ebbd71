package backup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// clusterScheme marks the name of a target of the servers. No directory can be written like that.
const clusterScheme = "cluster://"

// place is what --target means.
type place struct {
	*app.TargetFlags
	app      *app.App
	meter    *meter
	name     string // of the servers' target; empty: the command opens the target itself
	location string // the URL, or the absolute path
	// needsCluster is set if the command fails without the cluster, and so may as well wait for it.
	needsCluster bool
	// changes is set if the command adds or deletes backups.
	changes bool
}

// resolve decides what --target means, and validates the flags and any backup ids.
func (p *place) resolve(ctx context.Context, ids ...string) error {
	unset := p.Target == backup.Target{Init: p.Init}
	name, explicit := strings.CutPrefix(app.Choose(unset, metapb.DefaultBackupTarget, p.URL), clusterScheme)
	invalid := metapb.ValidateBackupTarget(name)
	if explicit && invalid != nil {
		return process.Usagef("--target: %s takes the name of a target in the servers' --backup-targets file", clusterScheme)
	}
	if invalid != nil {
		return p.usePath(ids)
	}
	for _, id := range ids {
		if err := backup.CheckID(id); err != nil {
			return process.Usagef("%v", err)
		}
	}
	if unset {
		return p.useDefault(ctx)
	}
	stored := !explicit && backup.IsRepository(name)
	location, reached, err := p.locate(ctx, name, stored)
	switch absent := errors.Is(err, block.ErrNotFound); {
	case err == nil && stored:
		return process.Usagef("--target %s is both a target of the servers, at %s, and a directory with backups: write --target %s%[1]s for the former, or --target ./%[1]s for the latter",
			name, location, clusterScheme)
	case err == nil:
		return p.useName(name, location)
	case explicit || ctx.Err() != nil:
		return err
	case absent && (p.Init || isDir(name)):
		return p.useFlags(ids)
	case absent:
		return fmt.Errorf("%w; for a directory, write --target ./%s", err, name)
	case stored && p.mayGuess(reached, err):
		p.notice(fmt.Sprintf("using the directory ./%s, since the cluster could not say whether it has a target of that name", name))
		return p.useFlags(ids)
	}
	return app.WithAdvice(fmt.Errorf("cannot ask the cluster for target %q: %w", name, err), fmt.Sprintf("For a directory, write --target ./%s", name))
}

// useDefault chooses the servers' default target, and never a directory of that name. Without such
// a target, or without a cluster, the flag is missing.
func (p *place) useDefault(ctx context.Context) error {
	location, reached, err := p.locate(ctx, metapb.DefaultBackupTarget, false)
	switch {
	case err == nil:
		return p.useName(metapb.DefaultBackupTarget, location)
	case errors.Is(err, block.ErrNotFound):
		return p.Check()
	case !reached && ctx.Err() == nil:
		return process.Usagef("%v; the cluster could not be asked for its target %q: %v", p.Check(), metapb.DefaultBackupTarget, err)
	}
	return err
}

// mayGuess reports whether a directory with backups may serve after locate has failed with err. A
// server that refuses or is busy may well have the target, so nothing is changed on such a guess.
func (p *place) mayGuess(reached bool, err error) bool {
	if !p.changes {
		return !p.needsCluster || !apiclient.Transient(err)
	}
	return !p.needsCluster && apiclient.Transient(err) && !reached
}

// locate asks the cluster for a target. It waits only briefly if a directory can serve instead.
func (p *place) locate(ctx context.Context, name string, stored bool) (location string, reached bool, err error) {
	limit := p.app.Timeout
	if stored && !p.needsCluster {
		limit = apiclient.ContactTimeout
	}
	ctx, cancel := apiclient.WithLimit(ctx, limit)
	defer cancel()
	err = p.withName(ctx, name, func(ctx context.Context, t remote.Target) error {
		location, err = t.Locate(ctx)
		reached = true
		return err
	})
	if !reached && errors.Is(err, block.ErrNotFound) { // such as a missing credentials file
		err = fmt.Errorf("%w: %v", block.ErrPermission, err)
	}
	return location, reached, err
}

func (p *place) useName(name, location string) error {
	if p.Target != (backup.Target{URL: p.URL}) {
		return process.Usagef("target %q has its settings on the servers: omit --key-file, --init and the flags for S3, or write --target ./%[1]s for a directory", name)
	}
	p.name, p.location = name, location
	p.notice(fmt.Sprintf("using the servers' target %q at %s", name, location))
	return nil
}

func (p *place) notice(text string) {
	if !p.app.WantsJSON() { // scripts parse the errors on standard error
		p.app.Notice(text)
	}
}

// usePath refuses a relative path that may be meant as something else, unless it holds backups.
func (p *place) usePath(ids []string) error {
	if err := p.useFlags(ids); err != nil || strings.Contains(p.URL, "://") || filepath.IsAbs(p.URL) || backup.IsRepository(p.URL) {
		return err
	}
	switch first, _, _ := strings.Cut(p.URL, "/"); {
	case strings.ContainsAny(first, `:\`): // not quoted: it may hold a password
		return process.Usagef("--target looks like the address of another machine: mount its file system and give the mount point, " +
			"use s3://BUCKET/PREFIX or the name of a target of the servers, or begin with ./ for a directory")
	case strings.HasPrefix(first, "~"):
		return process.Usagef("--target %.80q: the shell has not expanded the ~: give an absolute path, or begin with ./", p.URL)
	case !isDir(first) && !p.Init:
		return process.Usagef("--target %.80q is neither the name of a target nor in an existing directory: names are in lower case and have no slash; "+
			"for a new directory, begin with ./", p.URL)
	}
	return nil
}

// useFlags lets the command open the target itself.
func (p *place) useFlags(ids []string) (err error) {
	if err := p.Check(ids...); err != nil {
		return err
	}
	if p.location = p.URL; !strings.Contains(p.URL, "://") {
		p.location, err = filepath.Abs(p.URL)
	}
	return err
}

// asArguments returns the value of --target for a resolved place, and the flags for reaching it.
func (p *place) asArguments() string {
	if p.name != "" {
		return clusterScheme + p.name
	}
	words := []string{text.ShellWord(p.location)}
	for _, flag := range [][2]string{
		{"--endpoint", p.Endpoint}, {"--region", p.Region}, {"--addressing", p.Addressing},
		{"--ca-file", p.CAFile}, {"--credentials-file", p.CredentialsFile}, {"--key-file", p.KeyFile},
	} {
		if flag[1] != "" {
			words = append(words, flag[0], text.ShellWord(flag[1]))
		}
	}
	return strings.Join(words, " ")
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// TargetName returns the servers' target that --target means, as for `gabion backup list`, or "" for
// a directory or a bucket. Without ask it does not use the cluster, and prefers a directory.
func TargetName(ctx context.Context, a *app.App, flags *app.TargetFlags, ask bool) (string, error) {
	name, explicit := strings.CutPrefix(flags.URL, clusterScheme)
	valid, alone := metapb.ValidateBackupTarget(name) == nil, flags.Target == backup.Target{URL: flags.URL}
	switch {
	case !explicit && (!valid || !alone || !ask && isDir(name)):
		return "", flags.Check()
	case valid && alone && !ask:
		return name, nil
	}
	p := place{TargetFlags: flags, app: a, meter: new(meter)}
	err := p.resolve(ctx)
	return p.name, err
}

// repository is an existing repository, which the command or a server has open.
type repository interface {
	Find(ctx context.Context, volume string) ([]backup.Backup, error)
	Search(ctx context.Context, name string) ([]backup.Backup, error)
	Get(ctx context.Context, id string) (backup.Backup, error)
	Verify(ctx context.Context, id string, progress backup.ProgressFunc) (backup.Report, error)
	Delete(ctx context.Context, id string, progress func(backup.Freed)) (backup.Freed, error)
	Upgrade(ctx context.Context, progress backup.ProgressFunc) (backup.Upgraded, error)
	// RestoreTo is transfer.Cluster.Restore.
	RestoreTo(ctx context.Context, c transfer.Cluster, id string, in *metapb.CreateVolumeRequest, o transfer.Options) (*metapb.Volume, error)
	// Overwrite is transfer.Cluster.Overwrite.
	Overwrite(ctx context.Context, c transfer.Cluster, b backup.Backup, v *metapb.Volume, o transfer.OverwriteOptions) (*metapb.Volume, error)
}

// repositoryAction is longAction for a command that needs only a repository. Its arguments are the
// ids of backups.
func repositoryAction(verb string, p *place, f func(ctx context.Context, repo repository, args []string, m *meter) error) app.RunFunc {
	return longAction(p.app, verb, func(ctx context.Context, args []string, m *meter) error {
		p.meter = m
		return p.withRepository(ctx, args, func(ctx context.Context, repo repository) error { return f(ctx, repo, args, m) })
	})
}

// withRepository resolves a place for the backups with these ids, and runs f with its repository.
func (p *place) withRepository(ctx context.Context, ids []string, f func(context.Context, repository) error) error {
	if err := p.resolve(ctx, ids...); err != nil {
		return err
	}
	if p.name != "" {
		return p.withName(ctx, p.name, func(ctx context.Context, t remote.Target) error { return f(ctx, named{t}) })
	}
	repo, err := backup.Open(ctx, p.Target)
	if err != nil {
		return err
	}
	return f(ctx, direct{repo})
}

// findItself resolves a place, opens its repository in this process, and finds a backup there. For a
// target of the servers it returns the refusal.
func (p *place) findItself(ctx context.Context, which *selector, source string, refusal func() error) (repo *backup.Repository, b backup.Backup, err error) {
	if err := p.resolve(ctx); err != nil {
		return nil, b, err
	}
	if p.name != "" {
		return nil, b, refusal()
	}
	if repo, err = backup.Open(ctx, p.Target); err == nil {
		b, err = which.find(ctx, p, direct{repo}, source)
	}
	return repo, b, err
}

// withName runs f with a target of the servers.
func (p *place) withName(ctx context.Context, name string, f func(context.Context, remote.Target) error) error {
	return p.app.WithClientFor(ctx, 0, func(ctx context.Context, c *client.Client) error {
		return f(ctx, remote.Target{API: c, Name: name, Notice: func(text string) { p.meter.Clear(); p.app.Notice(text) }})
	})
}

// backUp backs up a volume or a snapshot, and starts the repository if there is none.
func (p *place) backUp(ctx context.Context, c transfer.Cluster, v *metapb.Volume, o transfer.BackupOptions) (backup.Backup, error) {
	if p.name != "" {
		job := &metapb.BackupJob_Create{VolumeId: v.GetId(), Full: o.Full, AllowIncomplete: o.AllowIncomplete}
		return remote.Target{API: c.API, Name: p.name, Notice: c.Notice}.BackUp(ctx, job, o.Progress)
	}
	repo, err := p.openForBackup(ctx, c.API)
	if err != nil {
		return backup.Backup{}, err
	}
	return c.BackUp(ctx, repo, v, o)
}

// direct is a repository that the command has open.
type direct struct{ *backup.Repository }

func (d direct) Find(ctx context.Context, volume string) ([]backup.Backup, error) {
	all, err := d.Search(ctx, volume)
	return slices.DeleteFunc(all, func(b backup.Backup) bool { return !remote.Matches(b, volume) }), err
}

func (d direct) RestoreTo(ctx context.Context, c transfer.Cluster, id string, in *metapb.CreateVolumeRequest, o transfer.Options) (*metapb.Volume, error) {
	return c.Restore(ctx, d.Repository, id, in, o)
}

func (d direct) Overwrite(ctx context.Context, c transfer.Cluster, b backup.Backup, v *metapb.Volume, o transfer.OverwriteOptions) (*metapb.Volume, error) {
	return c.Overwrite(ctx, d.Repository, b, v, o)
}

// named is the repository in a target of the servers.
type named struct{ remote.Target }

func (n named) RestoreTo(ctx context.Context, _ transfer.Cluster, id string, in *metapb.CreateVolumeRequest, o transfer.Options) (*metapb.Volume, error) {
	job := &metapb.BackupJob_Restore{BackupId: id, Name: in.GetName(), Size: in.GetSize(), Policy: in.GetPolicy(), Racks: in.GetRacks(), AllowIncomplete: o.AllowIncomplete}
	return n.Restore(ctx, job, o.Progress)
}

func (n named) Overwrite(ctx context.Context, c transfer.Cluster, b backup.Backup, v *metapb.Volume, o transfer.OverwriteOptions) (*metapb.Volume, error) {
	return c.OverwriteFrom(ctx, n.Target, b, v, o)
}
