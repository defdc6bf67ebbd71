package backup

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func listCommand(a *app.App) *cobra.Command {
	var volume string
	cmd := &cobra.Command{
		Use: "list [--target TARGET]", Aliases: []string{"ls"}, Short: "List backups, oldest first", Args: cobra.NoArgs,
		Long: `List backups, oldest first. Only a target of the servers needs the cluster. DATA
is what a restore writes. UPLOADED is what the backup added to the target, after
compression.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.Flags().StringVar(&volume, "volume", "", "list only the backups of this `VOLUME` (name, id, or NAMESPACE/CLAIM)")
	cmd.RunE = repositoryAction("listing", &place{TargetFlags: target, app: a}, func(ctx context.Context, repo repository, _ []string, _ *meter) error {
		list, err := repo.Find(ctx, volume)
		if err != nil {
			return err
		}
		for _, b := range list {
			if b.Problem != "" {
				a.Notice(fmt.Sprintf("backup %s is unreadable: %s", b.ID, b.Problem))
			}
		}
		return a.Print(list, func(t *app.Table) { listBackups(t, list) })
	})
	return cmd
}

func listBackups(t *app.Table, list []backup.Backup) {
	t.Row("ID", "VOLUME", "STATE", "SIZE", "DATA", "UPLOADED", "SCHEDULED", "CLAIM", "TAKEN", "GROUP", "CLUSTER")
	for _, b := range list {
		if b.State == backup.Unreadable {
			t.Row(b.ID, "", string(b.State), "", "", "", "", "", "", "", "")
			continue
		}
		claim := b.Claim()
		t.Row(b.ID, text.Quote(b.VolumeName), app.Choose(b.Suspect && b.State == backup.Finished, "suspect", string(b.State)),
			block.FormatSize((&metapb.Policy{Encrypted: b.Encrypted}).UsableSize(b.Size)), block.FormatSize(b.Data), block.FormatSize(b.Uploaded),
			app.Choose(b.Schedule == "", "no", "yes"), app.Choose(claim == "", "", text.Quote(claim)), app.LocalTime(b.TakenAt),
			app.Choose(b.GroupName == "", "", text.Quote(b.GroupName)), app.Printable(b.ClusterID))
	}
}
