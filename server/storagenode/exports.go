package storagenode

import (
	"context"
	"crypto/subtle"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/relay"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/primary"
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

// locateTimeout bounds the lookup of a volume's primary.
const locateTimeout = 2 * time.Second

// primaryAddress returns the NBD address of a volume's primary, or "" for this server. If the
// metadata service does not answer, it uses the last grant in the local state.
func (s *Server) primaryAddress(ctx context.Context, id block.VolumeID) (string, error) {
	if s.manager.Serves(id) {
		return "", nil
	}
	r, err := s.askPrimary(ctx, id)
	node, address := r.GetPrimary().GetNode(), r.GetPrimary().GetNbdAddress()
	if err != nil {
		view := s.machine.View()
		node = view.Grant(id).GetNode()
		address = view.Node(node).GetNbdAddress()
	}
	if node == s.Node {
		return "", nil
	}
	return address, nil
}

// maxLocating bounds the concurrent lookups of primaries.
const maxLocating = 8

// askPrimary asks the metadata service for a volume's primary. If an earlier grant can stand in for
// the answer, locateTimeout includes the wait for a slot.
func (s *Server) askPrimary(ctx context.Context, id block.VolumeID) (*metapb.GetPrimaryResponse, error) {
	if s.machine.View().Grant(id) != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, locateTimeout)
		defer cancel()
	}
	select {
	case s.locating <- struct{}{}:
		defer func() { <-s.locating }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	ctx, cancel := context.WithTimeout(ctx, locateTimeout)
	defer cancel()
	return s.towardsLeader().GetPrimary(ctx, &metapb.GetPrimaryRequest{VolumeId: id.String(), Node: s.Node})
}

// ownerGuard lets a client with the role node open only the attachments of the node that its
// certificate names, so that a leaked token is useless to other nodes (B165). It runs where the
// client connects, because the primary sees only the relaying server's certificate. A
// certificate that has expired opens only the attachments that its node had by then.
type ownerGuard struct {
	identify func(*tls.ConnectionState) (id *metapb.Identity, expired time.Time, err error)
	// known returns a volume's attachments in this server's copy of the metadata, which may lag.
	// current asks the leader.
	known   func(block.VolumeID) []*metapb.Attachment
	current func(context.Context, block.VolumeID) ([]*metapb.Attachment, error)
}

// check leaves malformed names, unknown volumes and wrong tokens for the primary to refuse.
func (e ownerGuard) check(ctx context.Context, name string, state *tls.ConnectionState) error {
	id, expired, err := e.identify(state)
	if err != nil || id.GetRole() != metapb.Identity_NODE {
		return err
	}
	a, err := e.attachment(ctx, name)
	switch {
	case err != nil:
		return err
	case a != nil && a.GetNode() != id.GetName():
		return fmt.Errorf("%w: %s may not use the attachment of node %q: use the credentials that `gabion attach` creates for that node",
			block.ErrPermission, id.Text(), a.GetNode())
	case !expired.IsZero() && (a == nil || a.GetCreatedAt() > expired.UnixNano()):
		return fmt.Errorf("%w: the certificate of %s expired at %s, and opens only the attachments of that time: "+
			"use the credentials that `gabion attach` creates for that node", block.ErrPermission, id.Text(), expired.UTC().Format(time.RFC3339))
	}
	return nil
}

// attachment returns the attachment whose token is in an export name, or nil.
func (e ownerGuard) attachment(ctx context.Context, name string) (*metapb.Attachment, error) {
	volume, digest, ok := primary.TokenOf(name)
	if !ok {
		return nil, nil
	}
	if a := withToken(e.known(volume), digest); a != nil {
		return a, nil
	}
	list, err := e.current(ctx, volume)
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return nil, fmt.Errorf("%w: cannot look up the attachments of volume %s: %v", block.ErrUnavailable, volume, err)
	}
	return withToken(list, digest), nil
}

func withToken(list []*metapb.Attachment, digest [32]byte) *metapb.Attachment {
	for _, a := range list {
		if subtle.ConstantTimeCompare(a.GetTokenDigest(), digest[:]) == 1 {
			return a
		}
	}
	return nil
}

func (s *Server) ownerGuard() ownerGuard {
	return ownerGuard{
		identify: s.identity.trust.IdentifyNBD,
		known:    func(id block.VolumeID) []*metapb.Attachment { return s.machine.View().Attachments(id) },
		current: func(ctx context.Context, id block.VolumeID) ([]*metapb.Attachment, error) {
			v, err := s.towardsLeader().GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id.String()}})
			return v.GetAttachments(), err
		},
	}
}
