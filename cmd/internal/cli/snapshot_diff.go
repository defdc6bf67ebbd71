package cli

import "github.com/spf13/cobra"

func (a *app) snapshotDiffCommand() *cobra.Command { return group("diff", "Not available yet") }
