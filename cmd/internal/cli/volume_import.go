package cli

import "github.com/spf13/cobra"

func (a *app) volumeImportCommand() *cobra.Command { return group("import", "Not available yet") }
