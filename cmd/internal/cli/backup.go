package cli

import "github.com/spf13/cobra"

func (a *app) backupCommand() *cobra.Command { return group("backup", "Not available yet") }
