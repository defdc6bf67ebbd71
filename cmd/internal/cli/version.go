package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/server/daemon"
)

func (a *app) versionCommand() *cobra.Command {
	return &cobra.Command{Use: "version", Short: "Print the version of this binary", Args: cobra.NoArgs, RunE: a.versionAction()}
}

// addVersionFlag makes --version a synonym of the command. Cobra's own flag would ignore -o.
func (a *app) addVersionFlag(root *cobra.Command) {
	wanted, otherwise := root.Flags().Bool("version", false, "print the version of this binary"), root.RunE
	root.RunE = func(cmd *cobra.Command, args []string) error {
		if *wanted {
			return a.versionAction()(cmd, args)
		}
		return otherwise(cmd, args)
	}
}

func (a *app) versionAction() runFunc {
	return a.action(func(context.Context, []string) error {
		v := daemon.ReadVersion(a.version)
		return a.printLine(v, fmt.Sprintf("gabion %s (%s, %s/%s)", v.Version, v.Go, v.OS, v.Arch))
	})
}
