package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/plugin"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/security/credentials"
	"github.com/gabion-storage/gabion/internal/security/trust"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// app is one run of the command line.
type app struct {
	out, err io.Writer
	version  string
	tuning   process.Tuning
	machine  plugin.Machine // replaced in tests

	servers     string        // --server
	credentials string        // --credentials
	output      string        // -o
	timeout     time.Duration // --timeout; 0: none
	byID        bool          // --id

	connected *client.Client      // if set, withClient uses it instead of connecting
	identity  *credentials.Source // set by withClient
	noticed   []string            // see notice

	// parsed is set once arguments and flags are accepted. Any earlier error is a usage error.
	parsed bool
}

// Config is what the command line needs from the main package.
type Config struct {
	Version        string // empty: taken from the build information
	Stdout, Stderr io.Writer
	Tuning         process.Tuning
}

// Run executes one command line and returns its exit code.
func Run(ctx context.Context, c Config, args []string) int {
	a := newApp(c.Stdout, c.Stderr)
	a.version, a.tuning = c.Version, c.Tuning
	return a.run(ctx, args)
}

func newApp(out, err io.Writer) *app { return &app{out: out, err: err} }

// run executes one command line and returns its exit code.
func (a *app) run(ctx context.Context, args []string) int {
	root := a.rootCommand()
	root.SetArgs(args)
	if cmd, err := root.ExecuteContextC(ctx); err != nil {
		return a.report(cmd, args, err)
	}
	return 0
}

const rootHelp = `Gabion turns the disks of ordinary Linux machines into replicated,
thin-provisioned volumes and serves them over NBD.

Try it without root: gabion demo
Exit codes: 0 success, 1 refused or failed, 2 usage error. With -o json, an error
is one line of JSON on standard error.`

func (a *app) rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:                        "gabion",
		Short:                      "Replicated block storage over NBD",
		Long:                       rootHelp,
		SilenceErrors:              true,
		SilenceUsage:               true,
		Args:                       noSuchCommand,
		RunE:                       help,
		SuggestionsMinimumDistance: 2,
	}
	a.bind(root)
	a.addVersionFlag(root)
	root.SetHelpCommand(helpCommand(root))
	root.AddCommand(
		a.serverCommand(), a.volumeCommand(), a.snapshotCommand(), a.withVolumeArg(a.attachCommand()), a.withVolumeArg(a.detachCommand()), a.attachdCommand(), a.csiCommand(), a.nodeCommand(), a.diskCommand(),
		a.backupCommand(), a.metadataCommand(), a.recoveryCommand(), a.rescueCommand(),
		a.rebalanceCommand(), a.tlsCommand(), a.tokenCommand(), a.credentialsCommand(), a.statusCommand(), a.eventsCommand(), a.topCommand(), a.uiCommand(), a.supportBundleCommand(), a.doctorCommand(), a.demoCommand(), a.versionCommand(),
	)
	return root
}

// bind connects the output and the global flags of a root command to a.
func (a *app) bind(root *cobra.Command) {
	root.SetOut(a.out)
	root.SetErr(a.err)
	f := root.PersistentFlags()
	f.StringVar(&a.servers, "server", cmp.Or(os.Getenv("GABION_SERVER"), defaultServer), "metadata servers, `HOST:PORT[,...]`; the environment variable GABION_SERVER sets the default")
	f.StringVar(&a.credentials, "credentials", os.Getenv("GABION_CREDENTIALS"), "`PATH` of a credentials file or directory; the environment variable GABION_CREDENTIALS sets the default")
	f.Lookup("credentials").DefValue = "" // the variable may hold a key by mistake
	f.VarP(newChoice(&a.output, "table", "json"), "output", "o", "output format")
	f.DurationVar(&a.timeout, "timeout", 30*time.Second, "time limit for the command; 0 means no limit")
	root.SetFlagErrorFunc(badFlag)
}

// fork returns an App for a nested command, which prints to out and uses the open connection c.
func (a *app) fork(out io.Writer, c *client.Client) *app {
	return &app{out: out, err: io.Discard, version: a.version, servers: a.servers, timeout: a.timeout, connected: c}
}

// locateServer replaces the default --server with the address of this machine's server. Daemons
// keep the default, because the result would depend on which process starts first.
func (a *app) locateServer(cmd *cobra.Command) {
	named := cmd.Flags().Changed("server") || os.Getenv("GABION_SERVER") != ""
	if !named && !slices.Contains([]string{"server", "csi", "attachd"}, cmd.Name()) {
		a.servers = trust.LocalAddress(defaultServer)
	}
}

// runFunc is the RunE of a command.
type runFunc = func(*cobra.Command, []string) error

// action wraps f as a command's RunE, and records that the command line was parsed.
func (a *app) action(f func(ctx context.Context, args []string) error) runFunc {
	return func(cmd *cobra.Command, args []string) error {
		a.parsed = true
		if a.timeout < 0 {
			return process.Usagef("--timeout %v: must be positive, or 0 for no limit", a.timeout)
		}
		if strings.Contains(a.credentials, "-----BEGIN") || len(a.credentials) > process.MaxText {
			return process.Usagef("--credentials and GABION_CREDENTIALS take the path of a file, not its content")
		}
		a.locateServer(cmd)
		return f(cmd.Context(), args)
	}
}

// clientAction is like action, for a command that runs entirely within withClient.
func (a *app) clientAction(f func(ctx context.Context, c *client.Client, args []string) error) runFunc {
	return a.action(func(ctx context.Context, args []string) error {
		return a.withClient(ctx, func(ctx context.Context, c *client.Client) error { return f(ctx, c, args) })
	})
}

// volumeAction is like action, for a command that runs entirely within withVolume.
func (a *app) volumeAction(f func(context.Context, *client.Client, *metapb.GetVolumeResponse) error) runFunc {
	return a.action(func(ctx context.Context, args []string) error { return a.withVolume(ctx, args[0], f) })
}

// group returns a command that only has subcommands. An unknown subcommand is a usage error.
func group(use, short string, sub ...*cobra.Command) *cobra.Command {
	c := &cobra.Command{Use: use, Short: short, Args: noSuchCommand, RunE: help, SuggestionsMinimumDistance: 2}
	c.AddCommand(sub...)
	return c
}

func noSuchCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	meant := ""
	if s := cmd.SuggestionsFor(args[0]); len(s) > 0 {
		meant = fmt.Sprintf(": did you mean %s?", strings.Join(s, " or "))
	}
	return fmt.Errorf("unknown command \"%s %.40s\"%s", cmd.CommandPath(), args[0], meant)
}

// withVolumeArg makes cmd take one existing volume, by name or id, with shell completion.
func (a *app) withVolumeArg(cmd *cobra.Command) *cobra.Command {
	cmd.Args, cmd.ValidArgsFunction = oneVolume, a.completeVolume
	cmd.Flags().BoolVar(&a.byID, "id", false, "treat NAME as a volume id, never as a name (for scripts)")
	return cmd
}

// oneVolume requires exactly one argument, the volume.
func oneVolume(cmd *cobra.Command, args []string) error {
	switch len(args) {
	case 0:
		return fmt.Errorf("missing volume name: %s NAME", cmd.CommandPath())
	case 1:
		return nil
	}
	return fmt.Errorf("unexpected argument %.40q: give one volume at a time", args[1])
}

// helpCommand replaces cobra's, so that help for an unknown command is a usage error.
func helpCommand(root *cobra.Command) *cobra.Command {
	return &cobra.Command{
		Use: "help [COMMAND]", Short: "Help about any command",
		RunE: func(_ *cobra.Command, args []string) error {
			cmd, rest, err := root.Find(args)
			if err == nil {
				err = noSuchCommand(cmd, rest)
			}
			if err != nil {
				return err
			}
			return cmd.Help()
		},
	}
}

func help(cmd *cobra.Command, _ []string) error { return cmd.Help() }

// exactArgs requires one argument for each word of usage, such as "VOLUME SNAPSHOT".
func exactArgs(advice, usage string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) != len(strings.Fields(usage)) {
			return fmt.Errorf("%s: %s %s", advice, cmd.CommandPath(), usage)
		}
		return nil
	}
}
