// Package app has what the command groups share: the global flags, the connection to the cluster,
// lookups by name, output, prompts and the reporting of errors.
package app

import (
	"cmp"
	"context"
	"io"
	"net/netip"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
)

// App is one run of the command line.
type App struct {
	Out, Err io.Writer
	Version  string
	Tuning   process.Tuning
	Machine  plugin.Machine // replaced in tests

	Servers     string        // --server
	Credentials string        // --credentials
	output      string        // -o
	Timeout     time.Duration // --timeout; 0: none
	byID        bool          // --id

	serversFile string // the user's file, if it has replaced --server
	serversErr  error  // why that file is unusable; it stops only commands that connect

	// Guessed is the address of this machine that Servers holds if the user has named no server.
	Guessed netip.AddrPort

	connected *client.Client      // if set, WithClient uses it instead of connecting
	Identity  *credentials.Source // set by WithClient
	noticed   []string            // see Notice

	// parsed is set once arguments and flags are accepted. Any earlier error is a usage error.
	parsed bool
}

// Bind connects the output and the global flags of a root command to a.
func (a *App) Bind(root *cobra.Command) {
	root.SetOut(a.Out)
	root.SetErr(a.Err)
	f := root.PersistentFlags()
	f.StringVar(&a.Servers, "server", withDefaultPorts(cmp.Or(os.Getenv("GABION_SERVER"), defaultServer)),
		"metadata servers, `HOST[:PORT][,...]`, by default on port "+defaultPort+"; the environment variable GABION_SERVER\n"+
			"sets the default, or else (except for daemons) the file ~/.config/gabion/servers")
	f.StringVar(&a.Credentials, "credentials", os.Getenv("GABION_CREDENTIALS"), "`PATH` of a credentials file or directory; the environment variable GABION_CREDENTIALS sets the default")
	f.Lookup("credentials").DefValue = "" // the variable may hold a key by mistake
	f.VarP(NewChoice(&a.output, "table", "json"), "output", "o", "output format")
	f.DurationVar(&a.Timeout, "timeout", 30*time.Second, "time limit for the command; 0 means no limit")
	root.SetFlagErrorFunc(badFlag)
}

// Fork returns an App for a nested command, which prints to out and uses the open connection c.
func (a *App) Fork(out io.Writer, c *client.Client) *App {
	return &App{Out: out, Err: io.Discard, Version: a.Version, Servers: a.Servers, Timeout: a.Timeout, connected: c}
}

// RunFunc is the RunE of a command.
type RunFunc = func(*cobra.Command, []string) error

// Accept records that the command line was parsed, so that later errors are not usage errors.
func (a *App) Accept() { a.parsed = true }

// Action wraps f as a command's RunE, and calls Accept.
func (a *App) Action(f func(ctx context.Context, args []string) error) RunFunc {
	return func(cmd *cobra.Command, args []string) error {
		a.Accept()
		if a.Timeout < 0 {
			return process.Usagef("--timeout %v: must be positive, or 0 for no limit", a.Timeout)
		}
		if strings.Contains(a.Credentials, "-----BEGIN") || len(a.Credentials) > process.MaxText {
			return process.Usagef("--credentials and GABION_CREDENTIALS take the path of a file, not its content")
		}
		a.locateServer(cmd)
		return f(cmd.Context(), args)
	}
}

// ClientAction is like Action, for a command that runs entirely within WithClient.
func (a *App) ClientAction(f func(ctx context.Context, c *client.Client, args []string) error) RunFunc {
	return a.Action(func(ctx context.Context, args []string) error {
		return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error { return f(ctx, c, args) })
	})
}

// VolumeAction is like Action, for a command that runs entirely within WithVolume.
func (a *App) VolumeAction(f func(context.Context, *client.Client, *metapb.GetVolumeResponse) error) RunFunc {
	return a.Action(func(ctx context.Context, args []string) error { return a.WithVolume(ctx, args[0], f) })
}

// WaitLimit is the time limit for work that can take hours: none, unless --timeout is given.
func (a *App) WaitLimit(cmd *cobra.Command) time.Duration {
	if cmd.Flags().Changed("timeout") {
		return a.Timeout
	}
	return 0
}

// DefaultState is the default directory for the state of this machine's devices.
const DefaultState = "/run/gabion"
