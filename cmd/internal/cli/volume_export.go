package cli

import "github.com/spf13/cobra"

func (a *app) volumeExportCommand() *cobra.Command { return group("export", "Not available yet") }
