package backup

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

func verifyCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "verify ID --target TARGET", Short: "Download a backup and check every object", Args: namedArgs("backup id"),
		Long: `Download a backup and check every object. It names the objects that are missing or
corrupt, and then exits with 1. The volume's next backup uploads the damaged
data again. Only a target of the servers needs the cluster.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.RunE = repositoryAction("verifying", &place{TargetFlags: target, app: a}, func(ctx context.Context, repo repository, args []string, m *meter) error {
		report, err := repo.Verify(ctx, args[0], m.report)
		if m.Clear(); err != nil && report.Damaged == 0 && report.Missing == nil {
			return err
		}
		result := struct {
			ID     string `json:"id"`
			Intact bool   `json:"intact"`
			backup.Report
		}{args[0], err == nil, report}
		return errors.Join(err, a.Print(result, func(t *app.Table) {
			if result.Intact {
				t.Line(fmt.Sprintf("backup %s is intact: checked %s, %s", result.ID, text.Count(report.Objects, "object"), block.FormatSize(report.Bytes)))
				return
			}
			t.Row("OBJECT", "OFFSET", "LENGTH", "PROBLEM")
			for _, r := range report.Missing {
				t.Row("", fmt.Sprint(r.Offset), fmt.Sprint(r.Length), "was lost before the backup")
			}
			for _, d := range report.Damage {
				if d.Lost < d.Length {
					d.Problem += fmt.Sprintf(" (it holds %s of this range)", block.FormatSize(d.Lost))
				}
				t.Row(d.Object, fmt.Sprint(d.Offset), fmt.Sprint(d.Length), d.Problem)
			}
		}))
	})
	return cmd
}
