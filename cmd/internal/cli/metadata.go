package cli

import "github.com/spf13/cobra"

func (a *app) metadataCommand() *cobra.Command { return group("metadata", "Not available yet") }
