// Command harness compares storage systems. It brings a volume of each peer into the same state,
// runs the jobs of bench/fio against them in turns, and prints the first peer's performance as
// ratios to the others. Ratios within one run are the result; absolute figures depend on the
// machine. See bench/README.md.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
)

func main() {
	// A closed output must not end the process while it has file systems mounted.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	c, err := parseFlags(os.Args[1:], os.Stderr)
	if err == nil {
		ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
		err = run(ctx, c, os.Stdout)
		stop()
	}
	if err != nil && !errors.Is(err, flag.ErrHelp) {
		fmt.Fprintln(os.Stderr, "harness:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, c config, out io.Writer) (err error) {
	if c.plots != "" {
		return plotSaved(c.reports, c.plots, out)
	}
	if c.profiles != "" {
		if err := os.MkdirAll(c.profiles, 0o755); err != nil {
			return err
		}
	}
	dir, err := os.MkdirTemp(c.dir, "gabion-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	absolute, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	if c.limits || c.neighbour {
		return runSharing(ctx, c, absolute)
	}
	if c.diskKind() == memoryDisks {
		var stop context.CancelFunc
		ctx, stop = guardMemory(ctx, spareMemory)
		defer stop()
	}
	s, err := openStorage(ctx, c, absolute)
	defer func() { err = errors.Join(err, s.close()) }()
	if err != nil {
		return err
	}
	if c.cases == agedCase {
		return errors.Join(runAged(ctx, c, s, out), context.Cause(ctx))
	}
	if c.preallocate {
		return errors.Join(runPreallocate(ctx, c, s), context.Cause(ctx))
	}
	if c.trim {
		return errors.Join(runTrim(ctx, c, s), context.Cause(ctx))
	}
	if c.backup {
		return errors.Join(runBackup(ctx, c, s, out), context.Cause(ctx))
	}
	if c.database {
		return errors.Join(runDatabase(ctx, c, s, out), context.Cause(ctx))
	}
	if c.group {
		return errors.Join(runGroup(ctx, c, s, out), context.Cause(ctx))
	}
	if c.scrub {
		return errors.Join(runScrub(ctx, c, s), context.Cause(ctx))
	}
	if c.rebuild || c.drain {
		return errors.Join(runRebuild(ctx, c, s), context.Cause(ctx))
	}
	return compare(ctx, c, s, out)
}
