package storagenode

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/relay"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica"
)

// localDeviceGuard refuses kernel devices of this host while any local disk uses buffered I/O
// (H87). Writeback could deadlock: writing the device's pages needs page cache for the image file,
// which may itself have to be written back first. Every disk matters, because any may receive the
// volume's next extent group. User-space clients have no such pages and are allowed.
type localDeviceGuard struct {
	nbd.Exports
	disks   func() []replica.Report
	devices *localDevices
}

// Open implements nbd.Exports.
func (e localDeviceGuard) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	if !relay.OfDevice(name) {
		return e.Exports.Open(ctx, name, s)
	}
	switch here, err := onThisHost(s.RemoteAddr()); {
	case err != nil:
		return nil, err
	case !here:
		return e.Exports.Open(ctx, name, s)
	case !e.devices.enter():
		return nil, fmt.Errorf("%w: the server is adding a disk", block.ErrUnavailable)
	}
	d, err := e.openLocal(ctx, name, s)
	if err != nil {
		e.devices.leave()
		return nil, err
	}
	return localDevice{d, sync.OnceFunc(e.devices.leave)}, nil
}

// localDevices keeps a buffered disk from being added while localDeviceGuard has admitted a device,
// and the reverse.
type localDevices struct{ open, adding atomic.Int64 }

// enter counts a device until leave, unless a disk is being added.
func (l *localDevices) enter() bool {
	if l.open.Add(1); l.adding.Load() > 0 {
		l.leave()
		return false
	}
	return true
}

func (l *localDevices) leave() { l.open.Add(-1) }

// exclude keeps devices out until allow, unless one is open.
func (l *localDevices) exclude() error {
	if l.adding.Add(1); l.open.Load() > 0 {
		l.allow()
		return fmt.Errorf("%w: the server's own host uses a volume as a device, which can deadlock with a buffered disk: "+
			"detach the device, or restart the server with --io-mode direct", block.ErrPrecondition)
	}
	return nil
}

func (l *localDevices) allow() { l.adding.Add(-1) }

// localDevice is a session of a kernel device on this host.
type localDevice struct {
	block.Device
	release func()
}

// SubmitsTo lets the NBD server's event loops reach the wrapped Device.
func (d localDevice) SubmitsTo() block.Device { return d.Device }

// Disconnect implements block.Device.
func (d localDevice) Disconnect() {
	d.Device.Disconnect()
	d.release()
}

func (e localDeviceGuard) openLocal(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	path := e.buffered()
	if path == "" {
		return e.Exports.Open(ctx, name, s)
	}
	if _, err := e.Describe(ctx, name); err != nil { // reveal nothing without a valid token
		return nil, err
	}
	return nil, fmt.Errorf("%w: the server's own host cannot use the volume as a device, because the disk at %s is accessed through the page cache (buffered): "+
		"start the server with --io-mode direct, or attach the volume on another node", block.ErrPrecondition, path)
}

// buffered returns the path of an online disk that uses buffered I/O, or "".
func (e localDeviceGuard) buffered() string {
	for _, d := range e.disks() {
		if d.Online && d.Mode == image.Buffered.String() {
			return d.Path
		}
	}
	return ""
}

// onThisHost reports whether an address is one of this host's.
func onThisHost(a net.Addr) (bool, error) {
	tcp, ok := a.(*net.TCPAddr)
	if !ok || tcp.IP.IsLoopback() {
		return true, nil // a UNIX socket is always local
	}
	return process.HasAddress(tcp.IP)
}

// countedExports counts the traffic of this server's direct clients by volume, wherever the primary
// is. Relayed traffic is counted by the relaying server.
type countedExports struct {
	nbd.Exports
	traffic *daemon.TrafficTable
}

// Open implements nbd.Exports.
func (e countedExports) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	d, err := e.Exports.Open(ctx, name, s)
	if err != nil || s.Relayed() {
		return d, err
	}
	id, err := block.ParseUUID(name[:min(len(name), 36)]) // a valid export name starts with the volume id
	if err != nil {
		return d, nil
	}
	traffic, release := e.traffic.Use(block.VolumeID{UUID: id})
	return countedDevice{d, traffic, release}, nil
}

// countedDevice is a Device and an nbd.Observer.
type countedDevice struct {
	block.Device
	*daemon.Traffic
	release func()
}

// SubmitsTo lets the NBD server's event loops reach the wrapped Device.
func (d countedDevice) SubmitsTo() block.Device { return d.Device }

// Disconnect implements block.Device.
func (d countedDevice) Disconnect() {
	d.Device.Disconnect()
	d.release()
}
