package backup

import (
	"context"
	"slices"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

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
