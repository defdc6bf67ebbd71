package plugin

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/cmd/adapt"
	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/fault"
)

// Machine is where devices are. Tests have one of their own.
type Machine struct {
	Kernel kernel.Kernel
	Dialer kernel.Dialer
}

// Devices are this machine's, for one process. Several processes may have them
// at a time; they agree on the node's name, because by it a device's right to
// exist is asked for.
type Devices struct {
	State       string
	Node        string
	OutageLimit time.Duration // that a device made here outlives; 0: the default
	Log         *slog.Logger
	faults      *fault.Set // may be nil
	Machine                // the zero value: this one
	check       *hostCheck
	Manager     *kernel.Manager
	watch       *os.File // locked while this process watches
}

// Claim is open for who makes devices, or keeps them: from now on this machine is the node.
func (d *Devices) Claim(api metapb.MetadataClient) error {
	if err := d.Open(api); err != nil {
		return err
	}
	if err := claimNode(d.State, d.Node); err != nil {
		return errors.Join(err, d.Close())
	}
	return nil
}

// Open finds out whether this machine can have devices at all.
func (d *Devices) Open(api metapb.MetadataClient) (err error) {
	if d.Kernel == nil {
		if os.Geteuid() != 0 {
			return fmt.Errorf("%w: managing kernel devices requires privileges: run this as root", block.ErrPermission)
		}
		d.Machine = Machine{kernel.NewLinux(), kernel.TCP{}}
	}
	d.check = &hostCheck{kernel: d.Kernel, log: d.Log}
	ended, err := d.check.await(startCheckTimeout)
	if err != nil {
		return err
	}
	if !ended { // what hangs may be a device of ours: taking care of those frees it
		d.Log.Warn("the nbd driver does not answer because another call to it is hung; host requirements will be checked later")
	}
	if err := os.MkdirAll(d.State, 0o700); err != nil {
		return fmt.Errorf("%w: --state: %w", block.ErrUnavailable, err)
	}
	d.Manager, err = kernel.New(kernel.Config{
		State: filepath.Join(d.State, "nbd"), Kernel: d.Kernel, Dialer: d.Dialer, Metadata: adapt.Node{API: api, Name: d.Node}, Log: d.Log, Faults: d.faults,
		DeadTimeout: d.OutageLimit,
	})
	return err
}

func (d *Devices) Close() error {
	err := d.Manager.Close()
	if d.watch != nil {
		err = errors.Join(err, d.watch.Close())
	}
	return err
}

// Watched tells whether some process keeps this machine's devices connected;
// with take, this one is such a process until close.
func (d *Devices) Watched(take bool) (bool, error) {
	f, err := os.OpenFile(filepath.Join(d.State, "watch"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return false, fmt.Errorf("%w: --state: %w", block.ErrUnavailable, err)
	}
	if take {
		d.watch = f
		return true, syscall.Flock(int(f.Fd()), syscall.LOCK_SH)
	}
	defer func() { _ = f.Close() }()
	return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) != nil, nil
}

// nodeFile has the name of the node that this machine is.
const nodeFile = "node"

// RecordedNode is the name by which the devices remembered in state were attached, "" if nobody ever said one.
func RecordedNode(state string) (string, error) {
	b, err := os.ReadFile(filepath.Join(state, nodeFile))
	if errors.Is(err, os.ErrNotExist) {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	return strings.TrimSpace(string(b)), nil
}

// claimNode gives the machine its name, or refuses another one than it has: a
// watcher of another name would find the devices revoked, and end them.
func claimNode(state, name string) error {
	f, err := os.OpenFile(filepath.Join(state, nodeFile), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return fmt.Errorf("%w: --state: %w", block.ErrUnavailable, err)
	}
	defer func() { _ = f.Close() }()
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX); err != nil {
		return fmt.Errorf("%w: locking %s: %w", block.ErrUnavailable, f.Name(), err)
	}
	has, err := RecordedNode(state)
	switch {
	case err != nil:
		return err
	case has == name:
		return nil
	case has != "":
		return fmt.Errorf("%w: this machine's devices belong to node %s: use --node %s, or remove %s when `gabion csi` and `gabion attachd` are stopped and no volume is attached",
			block.ErrPrecondition, has, has, f.Name())
	}
	if _, err := f.WriteAt([]byte(name+"\n"), 0); err != nil {
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	return nil
}

// ConsumerName is the name by which volumes are attached here: the one that was
// typed, else the one that this machine's devices go by, else the host's.
func ConsumerName(state, typed string) (string, error) {
	if typed != "" {
		return typed, nil
	}
	if name, err := RecordedNode(state); err == nil { // who may not read it has no devices
		return process.NodeName(name)
	}
	return process.NodeName("")
}
