package app

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"
)

// Group returns a command that only has subcommands. An unknown subcommand is a usage error.
func Group(use, short string, sub ...*cobra.Command) *cobra.Command {
	help := func(cmd *cobra.Command, _ []string) error { return cmd.Help() }
	c := &cobra.Command{Use: use, Short: short, Args: NoSuchCommand, RunE: help}
	c.AddCommand(sub...)
	return c
}

// WithVolumeArg makes cmd take one existing volume, by name or id, with shell completion.
func (a *App) WithVolumeArg(cmd *cobra.Command) *cobra.Command {
	cmd.Args, cmd.ValidArgsFunction = OneVolume, a.CompleteVolume
	cmd.Flags().BoolVar(&a.byID, "id", false, "treat NAME as a volume id, never as a name (for scripts)")
	return cmd
}

// OneVolume requires exactly one argument, the volume.
func OneVolume(cmd *cobra.Command, args []string) error {
	switch len(args) {
	case 0:
		return fmt.Errorf("missing volume name: %s NAME", cmd.CommandPath())
	case 1:
		return nil
	}
	return fmt.Errorf("unexpected argument %.40q: give one volume at a time", args[1])
}

// ExactArgs requires one argument for each word of usage, such as "VOLUME SNAPSHOT".
func ExactArgs(advice, usage string) cobra.PositionalArgs {
	return CheckArgs(cobra.ExactArgs(len(strings.Fields(usage))), advice, usage)
}

// CheckArgs replaces the error of a check with advice and the command's usage.
func CheckArgs(check cobra.PositionalArgs, advice, usage string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if check(cmd, args) != nil {
			return fmt.Errorf("%s: %s %s", advice, cmd.CommandPath(), usage)
		}
		return nil
	}
}

// WithNodeArg makes the shell complete the first argument of cmd as a node.
func (a *App) WithNodeArg(cmd *cobra.Command) *cobra.Command {
	cmd.ValidArgsFunction = FirstArgument(a.CompleteNode)
	return cmd
}

// WithDiskArg makes the shell complete the first argument of cmd as a disk.
func (a *App) WithDiskArg(cmd *cobra.Command) *cobra.Command {
	cmd.ValidArgsFunction = FirstArgument(a.CompleteDisk)
	return cmd
}
