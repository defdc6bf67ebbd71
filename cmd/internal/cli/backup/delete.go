package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func deleteCommand(a *app.App) *cobra.Command {
	var ifExists bool
	var yes string
	cmd := &cobra.Command{
		Use: "delete ID [--target TARGET]", Aliases: []string{"rm"}, Short: "Delete a backup, and the data that no other backup uses", Args: namedArgs("backup id"),
		Long: `Delete a backup, and the data that no other backup uses. Backups can be deleted in
any order. It cannot be undone. After an interruption, repeat the command to free
the remaining space. Only a target of the servers needs the cluster.

The command asks before it deletes another cluster's backup from a target of the
servers.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.Flags().BoolVar(&ifExists, "if-exists", false, "succeed if the backup does not exist")
	cmd.Flags().StringVar(&yes, "yes", "", "confirm the deletion of another cluster's backup with its `ID` instead of prompting")
	cmd.RunE = repositoryAction("deleting", &place{TargetFlags: target, app: a, changes: true}, func(ctx context.Context, repo repository, args []string, m *meter) error {
		b, absent := repo.Get(ctx, args[0])
		if servers, ok := repo.(named); ok {
			if m.Clear(); apiclient.Transient(absent) { // the backup may be another cluster's
				return absent
			}
			if err := confirmForeign(ctx, a, servers.API, b, yes); err != nil {
				return err
			}
		}
		freed, err := repo.Delete(ctx, args[0], func(f backup.Freed) {
			line := fmt.Sprintf("deleting: %s, %s", text.Count(f.Objects, "object"), block.FormatSize(f.Bytes))
			m.Update(line, line)
		})
		if m.Clear(); err != nil {
			return err
		}
		if errors.Is(absent, block.ErrNotFound) && freed.Objects == 0 && !ifExists {
			return absent
		}
		result := struct {
			ID string `json:"id"`
			backup.Freed
		}{args[0], freed}
		return a.PrintLine(result, fmt.Sprintf("backup %s is deleted: freed %s", result.ID, block.FormatSize(freed.Bytes)))
	})
	return cmd
}

// confirmForeign asks before another cluster's backup is deleted.
func confirmForeign(ctx context.Context, a *app.App, c metapb.MetadataClient, b backup.Backup, yes string) error {
	if b.ClusterID == "" { // it is absent or unreadable
		return nil
	}
	status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil || status.GetClusterId() == b.ClusterID {
		return err
	}
	warning := fmt.Sprintf("backup %s of %s was made by another cluster, %s", b.ID, text.Quote(cmp.Or(b.Claim(), b.VolumeName)), app.Printable(b.ClusterID))
	return a.Confirm(backupConfirmation(b.ID, warning), yes)
}

func backupConfirmation(id, warning string) app.Confirmation {
	return app.Confirmation{Warning: warning, What: "the backup's id", Placeholder: "ID", Answers: []string{id}}
}
