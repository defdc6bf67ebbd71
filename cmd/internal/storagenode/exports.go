package storagenode

import (
	"context"
	"fmt"
	"net"

	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/relay"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/daemon"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica"
)

// localDeviceGuard refuses kernel devices of this host while any local disk uses buffered I/O
// (H87). Writeback could deadlock: writing the device's pages needs page cache for the image file,
// which may itself have to be written back first. Every disk matters, because any may receive the
// volume's next extent group. User-space clients have no such pages and are allowed.
type localDeviceGuard struct {
	nbd.Exports
	disks func() []replica.Report
}

// Open implements nbd.Exports.
func (e localDeviceGuard) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	client, known := s.(nbd.Client)
	if !known || !relay.OfDevice(name) {
		return e.Exports.Open(ctx, name, s)
	}
	path, here := e.buffered(), false
	if path != "" {
		var err error
		if here, err = onThisHost(client.RemoteAddr()); err != nil {
			return nil, err
		}
	}
	if !here {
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
	if c, known := s.(nbd.Client); err != nil || known && c.Relayed() {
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

// Disconnect implements block.Device.
func (d countedDevice) Disconnect() {
	d.Device.Disconnect()
	d.release()
}
