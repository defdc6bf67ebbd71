package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) metadataCommand() *cobra.Command {
	return group("metadata", "Back up the cluster's metadata, and recover from a lost quorum",
		a.metadataBackupCommand(), a.metadataRecoverCommand())
}

// metadataBackupView is the JSON of `gabion metadata backup`.
type metadataBackupView struct {
	File      string    `json:"file"`
	Size      int       `json:"size"`
	ClusterID string    `json:"cluster_id"`
	Epoch     uint64    `json:"epoch"`
	Index     uint64    `json:"index"`
	Node      string    `json:"node"`
	CreatedAt time.Time `json:"created_at"`
	Confirmed bool      `json:"confirmed"`
}

func (a *app) metadataBackupCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "backup FILE",
		Short: "Save the cluster's metadata in a file",
		Long: `Save the cluster's metadata in a file, for "gabion metadata recover". The file
describes volumes, disks and servers. It holds no volume data and no tokens. An
existing file is replaced once the new one is complete and verified.

Without a quorum, the command saves what the answering server knows.`,
		Example: "  gabion metadata backup /backup/gabion.metadata",
		Args:    cobra.ExactArgs(1),
		RunE: a.action(func(ctx context.Context, args []string) error {
			if info, err := os.Lstat(args[0]); err == nil && !info.Mode().IsRegular() {
				return fmt.Errorf("%w: %s exists and is not a regular file: choose another name", block.ErrInvalid, args[0])
			}
			return a.withClient(ctx, func(ctx context.Context, c *client.Client) error { return a.backUpMetadata(ctx, c, args[0]) })
		}),
	}
}

func (a *app) backUpMetadata(ctx context.Context, c *client.Client, path string) error {
	file, err := exportMetadata(ctx, c)
	if err != nil {
		return err
	}
	header, state, err := metadata.DecodeBackup(file)
	if err != nil {
		return err
	}
	if err := atomicfile.Write(path, file); err != nil {
		return fmt.Errorf("%w: cannot write %s: %w", block.ErrIO, path, err)
	}
	if !header.Confirmed {
		a.notice(fmt.Sprintf("no leader confirmed this backup: it has what node %q knows, which may be out of date", header.Node))
	}
	v := metadataBackupView{
		File: path, Size: len(file), ClusterID: state.Cluster().GetClusterId(), Epoch: header.Epoch.Number, Index: state.Index(),
		Node: header.Node, CreatedAt: header.CreatedAt, Confirmed: header.Confirmed,
	}
	return a.print(v, func(t *table) {
		t.row(fmt.Sprintf("saved the metadata of cluster %s at log index %d in %s", v.ClusterID, v.Index, path))
	})
}

// exportMetadata receives a whole backup file.
func exportMetadata(ctx context.Context, c *client.Client) (file []byte, err error) {
	stream, err := c.ExportMetadata(ctx, &metapb.ExportMetadataRequest{FeatureLevel: metadata.Level})
	for err == nil {
		var piece *metapb.ExportMetadataResponse
		piece, err = stream.Recv()
		if file = append(file, piece.GetData()...); len(file) > metadata.MaxBackup {
			return nil, fmt.Errorf("%w: a metadata backup has at most %s", block.ErrTooLarge, block.FormatSize(metadata.MaxBackup))
		}
	}
	if errors.Is(err, block.ErrUnsupported) { // the call is not forwarded, so any upgraded server will do
		return nil, fmt.Errorf("%w, or name an upgraded one with --server", err)
	}
	if !errors.Is(err, io.EOF) {
		return nil, err
	}
	return file, nil
}
