package backup

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/text"
)

func upgradeCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "upgrade [--target TARGET]", Short: "Convert a repository to the newest backup format", Args: cobra.NoArgs,
		Long: `Convert a repository to the newest backup format, in which a backup stores only the
changed blocks. Existing backups stay as they are, and no data is copied.

It cannot be undone, and releases up to 0.4.0 refuse the repository afterwards.
First upgrade every cluster and program that uses it. After an interruption,
repeat the command. Only a target of the servers needs the cluster.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.RunE = repositoryAction("upgrading", &place{TargetFlags: target, app: a, changes: true}, func(ctx context.Context, repo repository, _ []string, m *meter) error {
		result, err := repo.Upgrade(ctx, func(p backup.Progress) error {
			line := fmt.Sprintf("upgrading: %d of %s", p.Offset, text.Count(p.Size, "volume"))
			m.Update(line, line)
			return nil
		})
		if m.Clear(); err != nil {
			return err
		}
		return a.PrintLine(result, fmt.Sprintf("the repository has backup format %d", result.To))
	})
	return cmd
}
