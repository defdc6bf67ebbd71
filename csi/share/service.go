// Package share is the node plugin's part of ReadWriteMany file systems. It mounts them with NFS,
// and exports those that the metadata service assigns to this node. See DESIGN.md.
package share

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/internal/turns"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/share/tunnel"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// reportEvery is the pause between reports, and urgentEvery that while a volume has no
	// exporter.
	reportEvery = time.Second
	urgentEvery = 250 * time.Millisecond
	// reportTimeout is short, so that a dead server does not make this node look silent.
	reportTimeout = 2 * time.Second
	// stopDrainTimeout is how long a plugin that stops waits for outstanding replies. It is shorter
	// than the default --grace, and than the silence after which the leader fences an exporter.
	stopDrainTimeout = 6 * time.Second
)

// Block is the Node service of ordinary volumes.
type Block interface {
	csispec.NodeServer
	Survey(context.Context, []node.Device) ([]node.Status, error)
}

// Config configures a Service. All fields are required.
type Config struct {
	Node     string
	Gateway  net.Listener // at an address that other nodes can connect to; the Service closes it
	StateDir string       // on a file system that a reboot clears
	API      metapb.MetadataClient
	Block    Block
	Devices  node.Attacher // Block's
	// OutageLimit is how long I/O waits for an exporter before it fails; 0 means no limit.
	OutageLimit time.Duration
	Log         *slog.Logger
}

// Service is a Node service that handles shared file systems, and passes other volumes to
// Config.Block. It is safe for concurrent use.
type Service struct {
	csispec.NodeServer
	cfg  Config
	key  *tunnel.Key
	wake chan struct{} // a report is due

	reporting sync.Mutex // held for a report, so that answers are applied in order
	starting  sync.Mutex // see nfsd.Config
	staging   turns.Set  // held for a stage or an unstage, by volume id

	mu      sync.Mutex
	volumes map[block.VolumeID]*volume
	silence error // why the last report failed
}

// Open starts the relays of the volumes that an earlier process has staged. The caller must Run it.
func Open(cfg Config) (*Service, error) {
	if err := os.MkdirAll(cfg.StateDir, 0o700); err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	key, err := tunnel.LoadKey(filepath.Join(cfg.StateDir, "key"))
	if err != nil {
		return nil, err
	}
	records, err := Records(cfg.StateDir)
	if err != nil {
		return nil, err
	}
	s := &Service{NodeServer: cfg.Block, cfg: cfg, key: key, wake: make(chan struct{}, 1), volumes: map[block.VolumeID]*volume{}}
	for _, path := range records {
		if err := s.adopt(path); err != nil {
			cfg.Log.Error("cannot continue a shared volume; its I/O waits until the plugin restarts or the node reboots", "file", path, "err", err)
		}
	}
	return s, nil
}

func (s *Service) adopt(path string) error {
	b, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	rec, id, err := parseRecord(b)
	if err != nil {
		return err
	}
	v, err := s.startVolume(id, rec)
	if err == nil {
		s.volumes[id] = v
		v.poke()
	}
	return err
}

// Run reports to the metadata service and admits clients until ctx ends. It then delivers the
// outstanding replies, and stops the exports and the relays. The mounts remain, and wait for the
// next process.
func (s *Service) Run(ctx context.Context) {
	serving, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	var gateway, volumes sync.WaitGroup
	gateway.Go(func() { tunnel.Gateway{Key: s.key, Log: s.cfg.Log, Connect: s.connect}.Serve(serving, s.cfg.Gateway) })
	for ctx.Err() == nil {
		wait.SleepOr(ctx, s.report(ctx), s.wake)
	}
	for _, v := range s.all() {
		volumes.Go(func() { v.close(stopDrainTimeout) })
	}
	volumes.Wait()
	stopServing()
	gateway.Wait()
}

func (s *Service) all() []*volume {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.volumes))
}

// find returns a staged shared volume, or nil.
func (s *Service) find(id string) *volume {
	u, _ := block.ParseUUID(id) // no volume has the zero id
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.volumes[block.VolumeID{UUID: u}]
}

func (s *Service) connect(id string, key ed25519.PublicKey) (net.Conn, *tunnel.Links, error) {
	v := s.find(id)
	if v == nil || v.links.Draining() {
		return nil, nil, errNotServing
	}
	server, err := v.connect(key)
	return server, &v.links, err
}

func (s *Service) reportSoon() { signal(s.wake) }

// report makes one call for all volumes, and returns the pause before the next.
func (s *Service) report(ctx context.Context) time.Duration {
	s.reporting.Lock()
	defer s.reporting.Unlock()
	volumes, pause := s.all(), reportEvery
	if len(volumes) == 0 {
		return time.Hour
	}
	in := &metapb.ReportSharesRequest{Node: s.cfg.Node, Address: s.cfg.Gateway.Addr().String(), Key: s.key.Public}
	for _, v := range volumes {
		if limit := s.cfg.OutageLimit; limit > 0 && v.relay.Status().Waiting > limit {
			v.abandon("it has had no exporter for the outage limit")
		}
		r, settled := v.report()
		if in.Shares = append(in.Shares, r); !settled {
			pause = urgentEvery
		}
	}
	call, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	out, err := s.cfg.API.ReportShares(call, in)
	if err == nil && (len(out.GetShares()) != len(volumes) || out.GetClusterId() == "") {
		err = fmt.Errorf("%w: the metadata service has answered for %d of %d volumes", block.ErrCorrupt, len(out.GetShares()), len(volumes))
	}
	if err != nil {
		s.noteSilence(ctx, err)
		return urgentEvery
	}
	for i, v := range volumes {
		err = errors.Join(err, v.apply(out.GetClusterId(), out.GetShares()[i]))
		if v.relay.Abandoned() {
			s.dropIfUnused(v)
		}
	}
	s.noteSilence(ctx, err)
	return pause
}

// noteSilence keeps the error of the last report, and logs the first of a series.
func (s *Service) noteSilence(ctx context.Context, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil && s.silence == nil && ctx.Err() == nil {
		s.cfg.Log.Warn("cannot report on shared volumes; retrying", "err", err)
	}
	s.silence = err
}

// Guard must see each answer about a volume's attachment before the device does. An answer without
// an id means that this node has none.
func (s *Service) Guard(id block.VolumeID, a kernel.Attachment) {
	if v := s.find(id.String()); v != nil {
		if _, e := v.current(); e != nil && e.rec.Cluster == a.Cluster.String() {
			e.guard(a.ID, a.Epoch)
		}
	}
}

// Flush commits what this node has cached of a shared volume. It may block indefinitely.
func (s *Service) Flush(id block.VolumeID) error {
	if v := s.find(id.String()); v != nil {
		return v.client.flush(id.String())
	}
	return nil
}

// Stalled, Connected and GiveUp serve the host's shutdown.

// Stalled returns the volumes whose mounts have waited for an exporter for longer than limit.
func (s *Service) Stalled(limit time.Duration) (ids []block.VolumeID) {
	for _, v := range s.all() {
		if v.relay.Status().Waiting > limit {
			ids = append(ids, v.id)
		}
	}
	return ids
}

// Connected reports whether the kernel's client uses a relay. It does so until the last unmount,
// which may be in a container's namespace.
func (s *Service) Connected() bool {
	return slices.ContainsFunc(s.all(), func(v *volume) bool { return v.relay.Status().Connected })
}

// GiveUp fails the I/O of those volumes that are shared, and ends their exports on this node.
func (s *Service) GiveUp(ids []block.VolumeID, reason string) {
	for _, id := range ids {
		if v := s.find(id.String()); v != nil {
			v.abandon(reason)
			if _, e := v.current(); e != nil {
				e.stop(fmt.Errorf("%w: %s", block.ErrShutdown, reason))
			}
		}
	}
}
