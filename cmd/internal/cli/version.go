package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/server/daemon"
)

func (a *app) versionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version of this binary", Args: cobra.NoArgs,
		RunE: a.action(func(context.Context, []string) error {
			v := daemon.ReadVersion(a.version)
			return a.print(v, func(t *table) { t.line(fmt.Sprintf("gabion %s (%s, %s/%s)", v.Version, v.Go, v.OS, v.Arch)) })
		}),
	}
}
