// Package cli is gabion's root command. Each subpackage but app and kubectl defines one group of
// commands. Only these packages use cobra: the server, the plugin and the demo each receive a config
// struct.
package cli

import (
	"context"
	"fmt"
	"io"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/cli/attach"
	"github.com/gabion-storage/gabion/cmd/internal/cli/backup"
	"github.com/gabion-storage/gabion/cmd/internal/cli/cluster"
	"github.com/gabion-storage/gabion/cmd/internal/cli/daemons"
	"github.com/gabion-storage/gabion/cmd/internal/cli/kubectl"
	"github.com/gabion-storage/gabion/cmd/internal/cli/monitor"
	"github.com/gabion-storage/gabion/cmd/internal/cli/recovery"
	"github.com/gabion-storage/gabion/cmd/internal/cli/security"
	"github.com/gabion-storage/gabion/cmd/internal/cli/volume"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
)

// Config is what the command line needs from the main package.
type Config struct {
	Program        string // the name by which the binary was called
	Version        string // empty: taken from the build information
	Stdout, Stderr io.Writer
	Tuning         process.Tuning
}

// Run executes one command line and returns its exit code.
func Run(ctx context.Context, c Config, args []string) int {
	a := &app.App{Out: c.Stdout, Err: c.Stderr, Version: c.Version, Tuning: c.Tuning}
	if filepath.Base(c.Program) == "kubectl-gabion" {
		return runAsPlugin(ctx, a, args)
	}
	return execute(ctx, a, rootCommand(a), args)
}

// runAsPlugin executes a command line of `kubectl gabion`.
func runAsPlugin(ctx context.Context, a *app.App, args []string) (code int) {
	root := rootCommand(a)
	line, err := kubectl.Parse(root, args)
	if err == nil && line.IsHelp() {
		return execute(ctx, a, root, args)
	}
	if err == nil {
		a.Accept()
		code, err = line.Run(ctx, a)
	}
	if err != nil {
		return a.Report(line.Command, args, err)
	}
	return code
}

func execute(ctx context.Context, a *app.App, root *cobra.Command, args []string) int {
	root.SetArgs(args)
	if cmd, err := root.ExecuteContextC(ctx); err != nil {
		return a.Report(cmd, args, err)
	}
	return 0
}

const rootHelp = `Gabion turns the disks of ordinary Linux machines into replicated,
thin-provisioned volumes and serves them over NBD.

Try it without root: gabion demo
Exit codes: 0 success, 1 refused or failed, 2 usage error. With -o json, an error
is one line of JSON on standard error.`

func rootCommand(a *app.App) *cobra.Command {
	root := app.Group("gabion", "Replicated block storage over NBD")
	root.Long, root.SilenceErrors, root.SilenceUsage = rootHelp, true, true
	a.Bind(root)
	addVersionFlag(a, root)
	addCommands(a, root)
	a.Finish(root)
	return root
}

// addCommands adds the commands under the headings of the help.
func addCommands(a *app.App, root *cobra.Command) {
	group := func(id, title string, commands ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: id, Title: title})
		for _, cmd := range commands {
			cmd.GroupID = id
		}
		root.AddCommand(commands...)
	}
	group("run", "Try, install and run Gabion:",
		daemons.DemoCommand(a), daemons.DoctorCommand(a), daemons.ServerCommand(a), daemons.AttachdCommand(a), daemons.CSICommand(a))
	group("use", "Use volumes:",
		volume.Command(a, backup.ImportCommand(a), backup.ExportCommand(a)), volume.SnapshotCommand(a),
		attach.Command(a), attach.DetachCommand(a))
	group("protect", "Back up volumes:", backup.Command(a), backup.StandbyCommand(a))
	group("monitor", "Watch the cluster:",
		monitor.StatusCommand(a), monitor.EventsCommand(a), monitor.TopCommand(a), monitor.UICommand(a),
		monitor.SupportBundleCommand(a, rootCommand))
	group("hardware", "Add, maintain and remove hardware:",
		cluster.NodeCommand(a), cluster.DiskCommand(a), cluster.MaintenanceCommand(a), cluster.RebalanceCommand(a))
	group("security", "Control access:", security.TLSCommand(a), security.TokenCommand(a), security.CredentialsCommand(a))
	group("recover", "Recover from a disaster:", recovery.MetadataCommand(a), recovery.Command(a), recovery.RescueCommand(a))

	const about = "about"
	group(about, "Help and shell completion:", versionCommand(a), manualCommand(a))
	root.SetHelpCommand(helpCommand(root))
	root.SetHelpCommandGroupID(about)
	root.SetCompletionCommandGroupID(about)
	addCompletionCommand(root)
}

// addCompletionCommand adds cobra's command, which by itself would print its help in place of a
// script, and succeed, for an unknown shell.
func addCompletionCommand(root *cobra.Command) {
	root.InitDefaultCompletionCmd()
	if cmd, _, err := root.Find([]string{"completion"}); err == nil {
		cmd.Args, cmd.RunE = app.NoSuchCommand, func(cmd *cobra.Command, _ []string) error { return cmd.Help() }
	}
}

// helpCommand replaces cobra's, so that help for an unknown command is a usage error.
func helpCommand(root *cobra.Command) *cobra.Command {
	return &cobra.Command{
		Use: "help [COMMAND]", Short: "Help about any command",
		RunE: func(_ *cobra.Command, args []string) error {
			cmd, rest, err := root.Find(args)
			if err == nil {
				err = app.NoSuchCommand(cmd, rest)
			}
			if err != nil {
				return err
			}
			return cmd.Help()
		},
	}
}

func versionCommand(a *app.App) *cobra.Command {
	return &cobra.Command{Use: "version", Short: "Print the version of this binary", Args: cobra.NoArgs, RunE: versionAction(a)}
}

// addVersionFlag makes --version a synonym of the command. Cobra's own flag would ignore -o.
func addVersionFlag(a *app.App, root *cobra.Command) {
	wanted, otherwise := root.Flags().Bool("version", false, "print the version of this binary"), root.RunE
	root.RunE = func(cmd *cobra.Command, args []string) error {
		if *wanted {
			return versionAction(a)(cmd, args)
		}
		return otherwise(cmd, args)
	}
}

func versionAction(a *app.App) app.RunFunc {
	return a.Action(func(context.Context, []string) error {
		v := daemon.ReadVersion(a.Version)
		return a.PrintLine(v, fmt.Sprintf("gabion %s (%s, %s/%s)", v.Version, v.Go, v.OS, v.Arch))
	})
}
