package plugin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/gabion-storage/gabion/csi/luks"
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/plugin/adapt"
	"github.com/gabion-storage/gabion/csi/share"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/filelock"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Machine provides the kernel's NBD devices and their connections. Tests substitute fakes.
type Machine struct {
	Kernel kernel.Kernel
	Dialer kernel.Dialer
	// HostStopping reports whether the machine is shutting down. Nil asks systemd.
	HostStopping func(context.Context) (bool, error)
}

// Devices is one process's handle on this machine's kernel devices. Several processes may hold one
// at a time. They must agree on the node name, because attachments are looked up by it.
type Devices struct {
	State       string
	Node        string
	OutageLimit time.Duration         // for new devices; 0: the default
	TLS         socket.PlainNBDPolicy // of NBD connections; nil: plain
	Log         *slog.Logger
	faults      *fault.Set // may be nil
	Machine                // the zero value is the real machine
	check       *hostCheck
	Manager     *kernel.Manager
	Attacher    *luks.Attacher // Manager's devices, decrypted if they are unlocked
	secretDir   string         // holds the default passphrase
	metadata    adapt.Node
	shares      atomic.Pointer[share.Service] // nil without --nfs
	watch       *os.File                      // locked while this process watches
}

// Claim is Open for callers that create or supervise devices. It also records the node name.
func (d *Devices) Claim(api metapb.MetadataClient) error {
	if err := d.Open(api); err != nil {
		return err
	}
	if err := claimNode(d.State, d.Node); err != nil {
		return errors.Join(err, d.Close())
	}
	return nil
}

// Open checks that this machine supports NBD devices, and creates the Manager.
func (d *Devices) Open(api metapb.MetadataClient) (err error) {
	if d.Kernel == nil {
		if os.Geteuid() != 0 {
			return fmt.Errorf("%w: managing kernel devices requires privileges: run this as root", block.ErrPermission)
		}
		d.Kernel, d.Dialer = kernel.NewLinux(), kernel.TCP{}
	}
	d.check = &hostCheck{kernel: d.Kernel, log: d.Log}
	ended, err := d.check.await(startCheckTimeout)
	if err != nil {
		return err
	}
	if !ended { // the hung call may be waiting for a Gabion device that this process will reconnect
		d.Log.Warn("the nbd driver does not answer because another call to it is hung; host requirements will be checked later")
	}
	if err := os.MkdirAll(d.State, 0o700); err != nil {
		return fmt.Errorf("%w: --state: %w", block.ErrUnavailable, err)
	}
	d.metadata = adapt.Node{API: api, Name: d.Node}
	d.Manager, err = kernel.New(kernel.Config{
		State: filepath.Join(d.State, "nbd"), Kernel: d.Kernel, Dialer: d.Dialer, Metadata: guarded{d}, Log: d.Log, Faults: d.faults,
		DeadTimeout: d.OutageLimit, TLS: d.TLS,
	})
	d.Attacher = luks.New(luks.Config{
		Devices: d.Manager, Volumes: d.metadata, State: d.State, SecretDir: d.secretDir, Log: d.Log, Faults: d.faults,
	})
	return err
}

// Close releases the handle. The devices stay connected.
func (d *Devices) Close() error {
	err := d.Manager.Close()
	if d.watch != nil {
		err = errors.Join(err, d.watch.Close())
	}
	return err
}

// Watched reports whether a process keeps this machine's devices connected. With take, the caller
// becomes such a process until Close.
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
	return filelock.Try(f) != nil, nil
}

// nodeFile, in the state directory, holds this machine's node name.
const nodeFile = "node"

// RecordedNode returns the node name recorded in a state directory, or "" if there is none.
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

// claimNode records the machine's node name, and refuses to change it. A process with a different
// name would find no attachments for the existing devices, and would disconnect them.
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
	_, err = f.WriteAt([]byte(name+"\n"), 0)
	if err = errors.Join(err, f.Sync()); err != nil {
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	return nil
}

// ConsumerName returns the node name to attach volumes to: the one typed, otherwise the one
// recorded in state, otherwise the host name.
func ConsumerName(state, typed string) (string, error) {
	name, _ := RecordedNode(state) // an unprivileged user has no devices
	return process.NodeName(cmp.Or(typed, name))
}

// Attach returns a volume's device for use outside CSI. With a secret that is the decrypted device,
// and otherwise the NBD device.
func (d *Devices) Attach(ctx context.Context, id block.VolumeID, readOnly bool, secret map[string]string) (node.Device, error) {
	_, absent := d.Manager.Find(id)
	device, err := luks.Raw(d.Manager.Attach(ctx, id, readOnly))
	if err != nil || secret == nil {
		return device, err
	}
	if device, err = d.Attacher.Unlock(ctx, device, secret, ""); err != nil {
		if absent != nil {
			cleanup, cancel := context.WithTimeout(context.WithoutCancel(ctx), apiclient.CallTimeout)
			defer cancel()
			_ = d.Manager.Detach(cleanup, id) // refused if a concurrent call uses the device
		}
		return device, fmt.Errorf("volume %s: %w", id, err)
	}
	if readOnly {
		return device, nil
	}
	// The user may now write anything, so the volume must never be formatted again.
	if err = d.metadata.SetFormat(ctx, id, device.Attachment, node.FormatDone); err != nil && absent != nil {
		err = errors.Join(err, d.Attacher.Detach(context.WithoutCancel(ctx), id))
	}
	return device, err
}

const (
	// startCheckTimeout is how long startup waits for the host check.
	startCheckTimeout = 2 * time.Second
	// probeCheckTimeout is how long Probe waits for it. Callers of Probe wait at most a second.
	probeCheckTimeout = 500 * time.Millisecond
)

// hostCheck checks the host requirements in the background, one check at a time. A check blocks
// uninterruptibly for as long as any process has a hung call in the nbd driver.
type hostCheck struct {
	kernel kernel.Kernel
	log    *slog.Logger

	checks singleflight.Group

	mu      sync.Mutex
	advised bool
	last    error // result of the last completed check
}

// await starts a check unless one is running, and waits up to timeout for it. It returns the result
// of the last completed check, or nil if there is none yet.
func (c *hostCheck) await(timeout time.Duration) (ended bool, err error) {
	select {
	case <-c.checks.DoChan("", c.run):
		ended = true
	case <-time.After(timeout):
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return ended, c.last
}

func (c *hostCheck) run() (any, error) {
	advice, err := c.kernel.Check()
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil && !c.advised {
		c.advised = true
		for _, a := range advice {
			c.log.Warn("the host configuration can be improved", "advice", a)
		}
	}
	c.last = err
	return nil, err
}

// flusher writes out this node's cache of a volume when the leader is about to clone it. See
// "Flushing" in raft/metadata/CLONES.md. Nothing waits for its goroutines, because a flush of a
// device without a server does not return.
type flusher struct {
	api   metapb.MetadataClient
	node  string
	flush func(context.Context, block.VolumeID) error
	log   *slog.Logger

	mu     sync.Mutex
	newest map[block.VolumeID]uint64 // the index of the last request, while a flush runs
}

func (p *Plugin) flusher() *flusher {
	return &flusher{api: p.client, node: p.Node, flush: p.Devices.flush, log: p.log, newest: map[block.VolumeID]uint64{}}
}

// request starts a flush and does not block. A running flush may miss later writes, so the requests
// that arrive meanwhile share one more.
func (f *flusher) request(ctx context.Context, id block.VolumeID, index uint64) {
	go f.report(ctx, id, index, nil)
	f.mu.Lock()
	defer f.mu.Unlock()
	_, running := f.newest[id]
	if f.newest[id] = index; !running {
		go f.run(ctx, id, index)
	}
}

func (f *flusher) run(ctx context.Context, id block.VolumeID, index uint64) {
	for more := true; more; index, more = f.next(id, index) {
		outcome := &metapb.Flush{}
		if err := f.flush(ctx, id); err != nil {
			f.log.Warn("cannot flush a volume for a snapshot or clone", "volume_id", id, "err", err)
			outcome.Problem = metapb.TruncateText(err.Error())
		}
		f.report(ctx, id, index, outcome)
	}
}

// next returns the request that has arrived after the one with the index done, if any.
func (f *flusher) next(id block.VolumeID, done uint64) (index uint64, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if index = f.newest[id]; index == done {
		delete(f.newest, id)
	}
	return index, index != done
}

func (f *flusher) report(ctx context.Context, id block.VolumeID, index uint64, outcome *metapb.Flush) {
	call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	_, err := f.api.ReportFlush(call, &metapb.ReportFlushRequest{VolumeId: id.String(), Node: f.node, Index: index, Outcome: outcome})
	if err != nil && ctx.Err() == nil {
		f.log.Warn("cannot answer a request to flush a volume", "volume_id", id, "err", err)
	}
}

// flush writes out the caches of a volume's NFS mount and of its device, if it has them.
func (d *Devices) flush(ctx context.Context, id block.VolumeID) error {
	if shares := d.shares.Load(); shares != nil {
		if err := shares.Flush(id); err != nil {
			return err
		}
	}
	device, err := d.Attacher.Find(ctx, id)
	switch {
	case errors.Is(err, block.ErrNotFound):
		return nil
	case err != nil:
		return err
	case device.Condition.State == node.Failed:
		return fmt.Errorf("%w: %s has failed: %s", block.ErrIO, device.Path, device.Condition.Message)
	}
	return mount.NewLinux().Flush(device.Path)
}
