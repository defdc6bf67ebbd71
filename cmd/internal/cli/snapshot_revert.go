package cli

import "github.com/spf13/cobra"

func (a *app) snapshotRevertCommand() *cobra.Command { return group("revert", "Not available yet") }
