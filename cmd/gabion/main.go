// Command gabion is Gabion's only binary: the storage server, the CSI driver, the command line and
// the demo. They are implemented under cmd/internal. Named kubectl-gabion, it is a kubectl plugin.
//
// Exit codes: 0 success, 1 refused or failed, 2 usage error.
package main

import (
	"context"
	"os"
	"os/signal"
	"runtime"
	"syscall"

	"github.com/gabion-storage/gabion/cmd/internal/cli"
	"github.com/gabion-storage/gabion/internal/child"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
)

// version is set by the linker: -ldflags "-X main.version=v1.2.3".
var version string

// Keep main on the initial thread. The parent-death signal is a per-thread setting, and would be
// lost if a server re-executed itself from another thread.
func init() { runtime.LockOSThread() }

func main() {
	child.ServeWorker()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal ends the process at once
	os.Exit(cli.Run(ctx, cli.Config{
		Program: os.Args[0], Version: version, Stdout: os.Stdout, Stderr: os.Stderr,
		Tuning: process.Tuning{
			StayAwake: daemon.StayAwake, Harden: daemon.Harden, HardenRunner: daemon.HardenRunner,
			IsolateChildren: child.Isolate,
		},
	}, os.Args[1:]))
}
