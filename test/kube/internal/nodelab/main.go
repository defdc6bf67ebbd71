package nodelab

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

// inside holds the machine that nodes boot from, once the tests are in their own network.
const inside = "GABION_KUBE_MACHINE"

// NewMachine is vm.NewMachine, or a function that adds to it.
type NewMachine func(ctx context.Context, dir string, p vm.Programs) (*vm.Machine, error)

// Main is the body of a TestMain. It prepares the nodes' machine, calls test in a private network
// namespace, and exits with its code.
func Main(newMachine NewMachine, test func() (int, error)) {
	if os.Getenv(inside) == "" {
		test = func() (int, error) { return enter(context.Background(), newMachine) }
	}
	mounttest.MainOnXFS(func() int {
		code, err := test()
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			code = 1
		}
		return code
	})
}

// enter prepares everything that needs the internet, then reruns the tests in a private network
// namespace, where this host can add addresses for the VMs.
func enter(ctx context.Context, newMachine NewMachine) (code int, err error) {
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	dir, err := os.MkdirTemp("", "gabion-nodes-")
	if err != nil {
		return 0, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	machine, gabion, err := build(ctx, dir, newMachine)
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
		"TMPDIR="+dir) // so that an interrupted run leaves no files
	again.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	if err = again.Run(); errors.As(err, new(*exec.ExitError)) {
		return 1, nil // the tests have printed the reason
	}
	return 0, err
}

func build(ctx context.Context, dir string, newMachine NewMachine) (machine *vm.Machine, gabion string, err error) {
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
	machine, err = newMachine(ctx, dir, vm.Programs{Kube: filepath.Join(kubernetes, "kube"), Runtime: runtime, Gabion: gabion})
	return machine, gabion, err
}
