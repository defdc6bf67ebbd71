// Command overload measures three Gabion servers whose links or disks are the bottleneck: their
// useful throughput against the bottleneck's raw rate, and a small read beside a bulk write. See
// "Overload" in bench/README.md.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"time"
)

// dirVariable gives the isolated process its directory.
const dirVariable = "GABION_OVERLOAD_DIR"

func main() {
	binary := flag.String("binary", "bin/gabion", "the gabion `file` to measure")
	length := flag.Duration("length", 30*time.Second, "length of each load")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	var err error
	if dir := os.Getenv(dirVariable); dir == "" {
		err = isolate(ctx)
	} else {
		stop() // a signal ends this process, and with it the servers and mounts
		err = run(context.Background(), *binary, dir, *length)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "overload:", err)
		os.Exit(1)
	}
}

// isolate runs this command again, with a network and mounts of its own.
func isolate(ctx context.Context) error {
	if os.Geteuid() != 0 {
		return errors.New("only root can mount disks and create network namespaces")
	}
	dir, err := os.MkdirTemp("", "gabion-overload-")
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, "/proc/self/exe", os.Args[1:]...)
	cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), dirVariable+"="+dir), os.Stdout, os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	return errors.Join(cmd.Run(), os.RemoveAll(dir))
}

func run(ctx context.Context, binary, dir string, length time.Duration) (err error) {
	s := new(site)
	defer func() { err = errors.Join(err, s.close()) }()
	if err := s.start(ctx, binary, dir); err != nil {
		return err
	}
	for _, b := range []bottleneck{links{s}, disks{s}} {
		if err := s.measure(ctx, b, length); err != nil {
			return fmt.Errorf("%v: %w", b, err)
		}
	}
	return nil
}
