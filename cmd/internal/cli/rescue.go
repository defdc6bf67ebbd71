package cli

import "github.com/spf13/cobra"

func (a *app) rescueCommand() *cobra.Command { return group("rescue", "Not available yet") }
