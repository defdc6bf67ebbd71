package cli

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/storagenode"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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

func (a *app) metadataRecoverCommand() *cobra.Command {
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
	cmd.RunE = a.action(func(ctx context.Context, _ []string) error {
		switch {
		case c.Data == "":
			return process.Usagef("--data is required: name the data directory of a stopped server")
		case c.Backup != "" && c.Node == "":
			return process.Usagef("--from needs --node: name the server that will use this data directory")
		}
		if cmd.Flags().Changed("server") || os.Getenv("GABION_SERVER") != "" {
			c.Servers = strings.Split(a.servers, ",")
		}
		c.Log = slog.New(slog.NewTextHandler(a.err, &slog.HandlerOptions{Level: slog.LevelWarn}))
		c.Confirm = func(r storagenode.Recovery) error {
			fmt.Fprint(a.err, describeRecoveryPlan(c, r))
			return cmp.Or(a.confirmName(cmd.InOrStdin(), yes, "node", r.Node, ""), ctx.Err()) // the prompt may be interrupted
		}
		r, err := storagenode.Recover(ctx, c)
		if err != nil {
			return err
		}
		return a.printRecoveredMetadata(r)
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
		choose(c.Backup == "", c.Data, c.Backup), r.State.Index(), len(r.State.Nodes()), r.State.VolumeCount()-snapshots, snapshots)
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

func (a *app) printRecoveredMetadata(r storagenode.Recovery) error {
	v := recoveredMetadataView{
		ClusterID: r.Cluster.String(), Node: r.Node, Epoch: r.Epoch.Number, EpochID: r.Epoch.ID.String(), TLS: r.TLS.Text(), OldState: r.Kept,
	}
	return a.print(v, func(t *table) {
		t.row(fmt.Sprintf("node %s is the only voter of metadata epoch %s", r.Node, r.Epoch))
		if r.Kept != "" {
			t.row("the old Raft state is in " + r.Kept)
		}
		t.row("Next:")
		t.row("  1. Start this server with its usual flags.")
		t.row("  2. On each other server, move raft/ out of --data, and start it with --join" +
			choose(r.TLS == metapb.TLSMode_TLS_OFF, ".", " and a token from `gabion token create`."))
		t.row("  3. Follow `gabion recovery status`, then attach the volumes again.")
	})
}
