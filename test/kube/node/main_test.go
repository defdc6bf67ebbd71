package node_test

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

// there is the lab that all tests share, with its nodes. Each test has a namespace of its own.
var there *nodes

// inside has the machine that nodes boot from, once the tests are in a network of their own.
const inside = "GABION_KUBE_MACHINE"

func TestMain(m *testing.M) {
	flag.Parse()
	if err := flag.Set("test.parallel", "8"); err != nil { // the parallel tests mostly wait
		panic(err)
	}
	run := func(context.Context) (int, error) { return test(m) }
	if os.Getenv(inside) == "" {
		run = enter
	}
	mounttest.MainOnXFS(func() int {
		code, err := run(context.Background())
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			code = 1
		}
		return code
	})
}

// enter prepares everything that needs the internet, then reruns the tests in a private network
// namespace, where this host can add addresses for the VMs.
func enter(ctx context.Context) (code int, err error) {
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	dir, err := os.MkdirTemp("", "gabion-nodes-")
	if err != nil {
		return 0, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	machine, gabion, err := build(ctx, dir)
	if err != nil {
		return 0, err
	}
	description, err := json.Marshal(machine)
	if err != nil {
		return 0, err
	}
	again := exec.CommandContext(ctx, os.Args[0], os.Args[1:]...)
	again.Stdout, again.Stderr = os.Stdout, os.Stderr
	again.Env = append(os.Environ(), inside+"="+string(description), "GABION_BINARY="+gabion,
		"TMPDIR="+dir) // also what is interrupted leaves nothing
	again.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	if err = again.Run(); errors.As(err, new(*exec.ExitError)) {
		return 1, nil // it has said why
	}
	return 0, err
}

func build(ctx context.Context, dir string) (machine *vm.Machine, gabion string, err error) {
	kubernetes, err := lab.Programs()
	if err != nil {
		return nil, "", err
	}
	runtime, err := lab.Runtime()
	if err != nil {
		return nil, "", err
	}
	if gabion, err = cluster.Binary(dir); err != nil {
		return nil, "", err
	}
	if gabion, err = filepath.Abs(gabion); err != nil {
		return nil, "", err
	}
	machine, err = vm.NewMachine(ctx, dir, vm.Programs{Kube: filepath.Join(kubernetes, "kube"), Runtime: runtime, Gabion: gabion})
	return machine, gabion, err
}

func test(m *testing.M) (code int, err error) {
	began := time.Now()
	there, err = start(context.Background())
	defer func() { there.Close() }()
	if err == nil {
		fmt.Printf("the lab stands after %.0f s\n", time.Since(began).Seconds())
		code = m.Run()
		if err = there.emptied(context.Background()); err != nil {
			err = fmt.Errorf("something is left of the tests: %w", err)
		}
	}
	if err != nil {
		there.Report(os.Stderr, lab.Namespace)
		there.reportNodes(os.Stderr)
	}
	return code, err
}
