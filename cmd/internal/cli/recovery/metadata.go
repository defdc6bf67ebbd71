package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/storagenode"
)

// MetadataCommand returns `gabion metadata`.
func MetadataCommand(a *app.App) *cobra.Command {
	return app.Group("metadata", "Back up the cluster's metadata, and recover from a lost quorum",
		metadataBackupCommand(a), metadataRecoverCommand(a))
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

func metadataBackupCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use:   "backup FILE",
		Short: "Save the cluster's metadata in a file",
		Long: `Save the cluster's metadata in a file, for "gabion metadata recover". The file
describes volumes, disks and servers. It holds no volume data and no tokens. An
existing file is replaced once the new one is complete and verified. With - as
FILE, the backup goes to standard output.

Without a quorum, the command saves what the answering server knows, unless the
file holds a newer backup.`,
		Example: "  gabion metadata backup /backup/gabion.metadata",
		Args:    cobra.ExactArgs(1),
		RunE: a.Action(func(ctx context.Context, args []string) error {
			if args[0] == "-" && process.IsTerminal(a.Out) {
				return process.Usagef("standard output is a terminal: redirect it, or name a file")
			}
			if info, err := os.Lstat(args[0]); args[0] != "-" && err == nil && !info.Mode().IsRegular() {
				return fmt.Errorf("%w: %s exists and is not a regular file: choose another name", block.ErrInvalid, args[0])
			}
			return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error { return backUpMetadata(ctx, a, c, args[0]) })
		}),
	}
}

func backUpMetadata(ctx context.Context, a *app.App, c *client.Client, path string) error {
	file, err := exportMetadata(ctx, c)
	if err != nil {
		return err
	}
	header, state, err := metadata.DecodeBackup(file)
	if err != nil {
		return err
	}
	if !header.Confirmed {
		a.Notice(fmt.Sprintf("no leader confirmed this backup: it has what node %q knows, which may be out of date", header.Node))
	}
	if path == "-" {
		_, err := a.Out.Write(file)
		return err
	}
	if !header.Confirmed && hasNewerBackup(path, state) {
		return fmt.Errorf("%w: the backup in %s is newer than what node %q knows: keep it, and choose another name", block.ErrExists, path, header.Node)
	}
	if err := atomicfile.Write(path, file); err != nil {
		return fmt.Errorf("%w: cannot write %s: %w", block.ErrIO, path, err)
	}
	v := metadataBackupView{
		File: path, Size: len(file), ClusterID: state.Cluster().GetClusterId(), Epoch: header.Epoch.Number, Index: state.Index(),
		Node: header.Node, CreatedAt: header.CreatedAt, Confirmed: header.Confirmed,
	}
	return a.PrintLine(v, fmt.Sprintf("saved the metadata of cluster %s at log index %d in %s", v.ClusterID, v.Index, path))
}

// hasNewerBackup reports whether a file holds a later state of the same cluster. Log indexes also
// rise across a quorum recovery.
func hasNewerBackup(path string, state *metadata.View) bool {
	file, err := os.ReadFile(path)
	if err != nil {
		return false
	}
	_, saved, err := metadata.DecodeBackup(file)
	return err == nil && saved.Cluster().GetClusterId() == state.Cluster().GetClusterId() && saved.Index() > state.Index()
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
	if !errors.Is(err, io.EOF) {
		return nil, err
	}
	return file, nil
}

const metadataRecoverHelp = `Rebuild the metadata service after a majority of its voters has permanently lost
their data directories. Stop all servers first. Then run this command once, on
one server, as the server's user. That server becomes the only voter of a new
metadata epoch, and the others join it again with their disks.

The source is the server's own data directory, or a file of "gabion metadata
backup" if no directory is left. The command refuses while the server runs or a
quorum answers at the recorded addresses or at --server. It shows its plan and
asks for confirmation. If it is interrupted, run it again.`

// recoveredMetadataView is the JSON of `gabion metadata recover`.
type recoveredMetadataView struct {
	ClusterID string `json:"cluster_id"`
	Node      string `json:"node"`
	Epoch     uint64 `json:"epoch"`
	EpochID   string `json:"epoch_id"`
	TLS       string `json:"tls"`
	OldState  string `json:"old_state,omitempty"`
}

func metadataRecoverCommand(a *app.App) *cobra.Command {
	var c storagenode.RecoverConfig
	var yes string
	cmd := &cobra.Command{
		Use:   "recover --data DIR [--from FILE --node NAME]",
		Short: "Rebuild the metadata service from one server or a backup",
		Long:  metadataRecoverHelp,
		Example: `  gabion metadata recover --data /var/lib/gabion
  gabion metadata recover --data /var/lib/gabion --node n1 --from gabion.metadata`,
		Args: cobra.NoArgs,
	}
	cmd.RunE = a.Action(func(ctx context.Context, _ []string) error {
		switch {
		case c.Data == "":
			return process.Usagef("--data is required: name the data directory of a stopped server")
		case c.Backup != "" && c.Node == "":
			return process.Usagef("--from needs --node: name the server that will use this data directory")
		}
		if cmd.Flags().Changed("server") || os.Getenv("GABION_SERVER") != "" {
			c.Servers = strings.Split(a.Servers, ",")
		}
		c.Log = slog.New(slog.NewTextHandler(a.Err, &slog.HandlerOptions{Level: slog.LevelWarn}))
		c.Confirm = func(r storagenode.Recovery) error {
			fmt.Fprint(a.Err, describeRecoveryPlan(c, r))
			question := app.Confirmation{Warning: "a recovery cannot be undone", What: "the node's name", Placeholder: "NAME", Answers: []string{r.Node}}
			return cmp.Or(a.Confirm(question, yes), ctx.Err()) // the prompt may be interrupted
		}
		r, err := storagenode.Recover(ctx, c)
		if err != nil {
			return err
		}
		return printRecoveredMetadata(a, r)
	})
	f := cmd.Flags()
	f.StringVar(&c.Data, "data", "", "the server's data `DIR`; with --from it must hold no metadata")
	f.StringVar(&c.Backup, "from", "", "recover from this metadata backup `FILE` instead of the data directory")
	f.StringVar(&c.Node, "node", "", "with --from: the server's `NAME`")
	f.Uint64Var(&c.AfterEpoch, "after-epoch", 0, "start an epoch above this `NUMBER`, if another server's disk has it")
	f.StringVar(&yes, "yes", "", "confirm with the server's `NAME` instead of prompting (for scripts)")
	return cmd
}

func describeRecoveryPlan(c storagenode.RecoverConfig, r storagenode.Recovery) string {
	var b strings.Builder
	snapshots := r.State.Snapshots()
	fmt.Fprintf(&b, "Node %s becomes the only voter of cluster %s, in metadata epoch %d.\n", r.Node, r.Cluster, r.Epoch.Number)
	fmt.Fprintf(&b, "The source is %s: log index %d, servers: %d, volumes: %d, snapshots: %d.\n",
		app.Choose(c.Backup == "", c.Data, c.Backup), r.State.Index(), len(r.State.Nodes()), r.State.VolumeCount()-snapshots, snapshots)
	b.WriteString("  - All attachments are revoked. Each volume stays closed until its disks have been checked.\n")
	b.WriteString("  - All other servers are shut out until they join again. This cannot be undone.\n")
	if r.TLS == metapb.TLSMode_TLS_OFF {
		b.WriteString("  - TLS is off, as in the source.\n")
	} else {
		fmt.Fprintf(&b, "  - TLS is %s, with a new CA. All credentials and join tokens become invalid.\n", r.TLS.Text())
	}
	if len(r.Running) > 0 {
		fmt.Fprintf(&b, "Warning: these servers still run, and may be serving clients; stop them first: %s.\n", strings.Join(r.Running, ", "))
	}
	return b.String()
}

func printRecoveredMetadata(a *app.App, r storagenode.Recovery) error {
	v := recoveredMetadataView{
		ClusterID: r.Cluster.String(), Node: r.Node, Epoch: r.Epoch.Number, EpochID: r.Epoch.ID.String(), TLS: r.TLS.Text(), OldState: r.Kept,
	}
	return a.Print(v, func(t *app.Table) {
		t.Row(fmt.Sprintf("node %s is the only voter of metadata epoch %s", r.Node, r.Epoch))
		if r.Kept != "" {
			t.Row("the old Raft state is in " + r.Kept)
		}
		t.Row("Next:")
		t.Row("  1. Start this server with its usual flags.")
		t.Row("  2. On each other server, move raft/ out of --data, and start it with --join" +
			app.Choose(r.TLS == metapb.TLSMode_TLS_OFF, ".", " and a token from `gabion token create`."))
		t.Row("  3. Follow `gabion recovery status`, then attach the volumes again.")
	})
}
