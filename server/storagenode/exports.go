package storagenode

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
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

// observe counts the traffic of this server's direct clients by volume, wherever the primary is.
func (s *Server) observe(volume string) (nbd.Observer, func()) {
	id, _ := parseVolumeID(volume) // the volume is open, so its id is valid
	return s.traffic.Use(id)
}
