package backup

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func initCommand(a *app.App) *cobra.Command {
	var name string
	cmd := &cobra.Command{
		Use: "init [--target NAME]", Short: "Use the repository that a target of the servers now holds, or start one", Args: cobra.NoArgs,
		Long: `The cluster remembers the repository in each of the servers' targets, and refuses
any other. Run this command after you have changed a target's location or key, or
have lost its backups. The server that receives the command accepts the repository
that it finds in the target, or starts one. The cluster then replaces the missing
scheduled backups, and deletes nothing. The command fails while any server still
has the known repository.`,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			if metapb.ValidateBackupTarget(name) != nil {
				return process.Usagef("--target takes the name of a target of the servers; for a directory, add --init to its next backup instead")
			}
			r, err := remote.Target{API: c, Name: name}.Init(ctx)
			if err != nil {
				return err
			}
			result := struct {
				Target     string `json:"target"`
				Repository string `json:"repository_id"`
				Location   string `json:"location"`
				Node       string `json:"node"`
			}{name, r.Repository, r.Location, r.Node}
			return a.PrintLine(result, fmt.Sprintf("target %q now uses the repository %s, which node %s finds at %s", name, r.Repository, r.Node, r.Location))
		}),
	}
	cmd.Flags().StringVar(&name, "target", metapb.DefaultBackupTarget, "the `NAME` of a target of the servers")
	return cmd
}

// openForBackup opens or starts the repository of a directory or a bucket. Without --init, it starts
// none in a directory where the cluster has seen one, because a share may have failed to mount.
func (p *place) openForBackup(ctx context.Context, api metapb.MetadataClient) (*backup.Repository, error) {
	if !p.IsDir() {
		return backup.OpenOrCreate(ctx, p.Target)
	}
	hash := sha256.Sum256([]byte(p.location))
	request := &metapb.RecordRepositoryRequest{Target: fmt.Sprintf("%s%x", metadata.DirectoryPrefix, hash[:8]), Replace: true}
	known, err := remote.RecordRepository(ctx, api, request)
	if err != nil {
		return nil, err
	}
	repo, err := backup.OpenKnown(ctx, p.Target, known)
	if errors.Is(err, block.ErrNotFound) {
		if known != "" && !p.Init {
			return nil, fmt.Errorf("%w: %s holds no repository, but the cluster has backed up to that path; mount its file system, or start a new repository there with --init", block.ErrPrecondition, p.location)
		}
		repo, err = backup.OpenOrCreate(ctx, p.Target)
	}
	if err == nil && repo.ID() != known {
		request.RepositoryId = repo.ID()
		_, err = remote.RecordRepository(ctx, api, request)
	}
	return repo, err
}
