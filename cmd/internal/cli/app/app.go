// Package app has what the command groups share: the global flags, the connection to the cluster,
// lookups by name, output, prompts and the reporting of errors.
package app

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
	"github.com/gabion-storage/gabion/server/backup/transfer"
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

// WithClient runs f with a client of the metadata service, within --timeout.
func (a *App) WithClient(ctx context.Context, f func(ctx context.Context, c *client.Client) error) error {
	return a.WithClientFor(ctx, a.Timeout, f)
}

// WithClientFor is WithClient with another time limit; 0 is none.
func (a *App) WithClientFor(ctx context.Context, limit time.Duration, f func(ctx context.Context, c *client.Client) error) error {
	if a.connected != nil {
		ctx, cancel := apiclient.WithLimit(ctx, limit)
		defer cancel()
		return f(ctx, a.connected)
	}
	return a.Connect(ctx, limit, a.FindCredentials, func(ctx context.Context, c *client.Client) error {
		defer a.keepRenewed(ctx, c, limit)()
		return f(ctx, c)
	})
}

// Connect is like WithClientFor, with the credentials that secure returns. It does not renew them.
func (a *App) Connect(ctx context.Context, limit time.Duration, secure func(context.Context) ([]grpc.DialOption, error), f func(context.Context, *client.Client) error) error {
	if a.serversErr != nil {
		return a.serversErr
	}
	listens := false
	err := apiclient.WithClient(ctx, a.Servers, limit, func(ctx context.Context) ([]grpc.DialOption, error) {
		listens = true
		return secure(ctx)
	}, f)
	if err != nil && !listens && a.serversFile != "" {
		return fmt.Errorf("%w; the addresses are from %s", err, a.serversFile)
	}
	return err
}

// Ask is WithClient for a function with a result.
func (a *App) Ask[T any](ctx context.Context, f func(context.Context, *client.Client) (T, error)) (out T, err error) {
	err = a.WithClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
		out, err = f(ctx, c)
		return err
	})
	return out, err
}

// Call makes one call of the metadata API, such as metapb.MetadataClient.Drain, within WithClient.
func (a *App) Call[In, Out proto.Message](ctx context.Context, method func(metapb.MetadataClient, context.Context, In, ...grpc.CallOption) (Out, error), in In) (Out, error) {
	return a.Ask(ctx, func(ctx context.Context, c *client.Client) (Out, error) { return method(c, ctx, in) })
}

// CallAction is like ClientAction, for a command that begins with a call that has no parameters.
func (a *App) CallAction[In, Out any](method func(metapb.MetadataClient, context.Context, *In, ...grpc.CallOption) (Out, error), f func(context.Context, *client.Client, Out) error) RunFunc {
	return a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
		answer, err := method(c, ctx, new(In))
		if err != nil {
			return err
		}
		return f(ctx, c, answer)
	})
}

// WithVolume is like WithClient, for a command that acts on the volume with this name or id.
func (a *App) WithVolume(ctx context.Context, name string, f func(context.Context, *client.Client, *metapb.GetVolumeResponse) error) error {
	return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
		found, err := a.FindVolume(ctx, c, name)
		if err != nil {
			return err
		}
		return f(ctx, c, found)
	})
}

// Transfers returns the cluster of a client of WithClient, for operations that read or write volumes.
func (a *App) Transfers(c *client.Client) transfer.Cluster {
	return transfer.Cluster{API: c, TLS: credentials.ForNBD(a.Identity), Notice: a.Notice}
}

// FindCredentials reads a user's file only once, since it may be a pipe.
func (a *App) FindCredentials(ctx context.Context) ([]grpc.DialOption, error) {
	if a.Identity == nil || a.Identity.Empty() {
		source, err := credentials.Find(ctx, a.Credentials, strings.Split(a.Servers, ","))
		if err != nil {
			return nil, err
		}
		source.CheckOwnerOf(a.Guessed)
		a.Identity = source
	}
	return a.Identity.CommandOptions(ctx)
}

// renewalLimit bounds the renewal before a command, which must also work without a Raft leader.
const renewalLimit = 2 * time.Second

// keepRenewed renews a credentials file now, and then in the background until stop is called. It
// reports only local failures; the command itself meets and reports the others.
func (a *App) keepRenewed(ctx context.Context, c *client.Client, limit time.Duration) (stop func()) {
	if a.Identity.Path() == "" {
		return func() {}
	}
	first, cancel := context.WithTimeout(ctx, min(renewalLimit, cmp.Or(limit/4, renewalLimit)))
	defer cancel()
	if err := a.Identity.Renew(first, c); IsUnstored(err) {
		a.Notice(err.Error())
	}
	ctx, end := context.WithCancel(ctx)
	var background sync.WaitGroup
	background.Go(func() {
		wait.Sleep(ctx, a.Identity.Interval())
		a.Identity.Run(ctx, c, slog.New(slog.DiscardHandler))
	})
	return func() { end(); background.Wait() }
}

// IsUnstored reports whether a renewal failed only because its result cannot be stored.
func IsUnstored(err error) bool {
	return errors.Is(err, block.ErrReadOnly) || errors.Is(err, block.ErrIO)
}
