package cli

import "github.com/spf13/cobra"

func (a *app) recoveryCommand() *cobra.Command { return group("recovery", "Not available yet") }
