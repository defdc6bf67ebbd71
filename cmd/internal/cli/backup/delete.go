package backup

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/base/text"
	"github.com/gabion-storage/gabion/server/block"
)

func deleteCommand(a *app.App) *cobra.Command {
	var ifExists bool
	cmd := &cobra.Command{
		Use: "delete ID --target TARGET", Aliases: []string{"rm"}, Short: "Delete a backup, and the data that no other backup uses", Args: namedArgs("backup id"),
		Long: `Delete a backup, and the data that no other backup uses. Backups can be deleted in
any order. It cannot be undone. After an interruption, repeat the command to free
the remaining space. Only a target of the servers needs the cluster.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.Flags().BoolVar(&ifExists, "if-exists", false, "succeed if the backup does not exist")
	cmd.RunE = repositoryAction("deleting", &place{TargetFlags: target, app: a, changes: true}, func(ctx context.Context, repo repository, args []string, m *meter) error {
		_, absent := repo.Get(ctx, args[0])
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
