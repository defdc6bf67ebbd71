// Package backup defines `gabion backup`, `volume import` and `volume export`, which copy data.
package backup

import (
	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
)

// Command returns `gabion backup`.
func Command(a *app.App) *cobra.Command {
	return app.Group("backup", "Create, list, restore, attach, verify and delete backups in S3 or a directory",
		a.WithVolumeArg(createCommand(a)), listCommand(a), restoreCommand(a), attachCommand(a), verifyCommand(a), deleteCommand(a), policyCommand(a),
		initCommand(a), upgradeCommand(a))
}
