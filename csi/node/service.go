// Package node implements the CSI Node service. It keeps no authoritative state: each call reads
// the staged and published volumes from the kernel and the mount table, and completes or rolls back
// the work of an earlier call that was killed at any step. See DESIGN.md.
package node

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sync/singleflight"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

const (
	// MaxVolumes is the default and the highest volume limit of a node. It is far below the nbd
	// driver's device limit.
	MaxVolumes = 250
	// metadataTimeout is the timeout of a metadata query in a call that can no longer be
	// cancelled.
	metadataTimeout = 30 * time.Second
	// detachTimeout is the timeout for detaching a device, also in the rollback of a failed stage.
	detachTimeout = time.Minute
)

// Config configures a Node service. All fields except MaxVolumes are required.
type Config struct {
	Name     string // the node id that volumes are published to
	Rack     string
	Attacher Unlocker
	Volumes  Volumes
	Mounter  Mounter
	// StateDir stores the options that volumes were staged with, to detect a repeated call with
	// different ones. It belongs on a file system that a reboot clears, and losing it is harmless.
	StateDir string
	Log      *slog.Logger
	// MaxVolumes is how many volumes the scheduler may attach to this node. 0 selects the default.
	MaxVolumes uint32
}

// Service is the Node service. Its errors wrap a sentinel of block, or
// driver.ErrPending. Safe for concurrent use.
type Service struct {
	csispec.UnimplementedNodeServer

	cfg     Config
	flights flights
	queries singleflight.Group // see ask
}

// New returns a service without accessing the host. The caller must close it.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, flights: flights{log: cfg.Log, now: map[string]*flight{}}}
}

// Close rejects new calls, cancels those that have not started work on a device, and waits for the
// rest until ctx ends. Devices and mounts remain.
func (s *Service) Close(ctx context.Context) error {
	return s.flights.close(ctx)
}

// NodeGetInfo implements the Node service.
func (s *Service) NodeGetInfo(context.Context, *csispec.NodeGetInfoRequest) (*csispec.NodeGetInfoResponse, error) {
	return &csispec.NodeGetInfoResponse{
		NodeId: s.cfg.Name, MaxVolumesPerNode: int64(cmp.Or(s.cfg.MaxVolumes, MaxVolumes)),
		AccessibleTopology: &csispec.Topology{Segments: map[string]string{driver.TopologyRack: s.cfg.Rack}},
	}, nil
}

// NodeGetCapabilities implements the Node service.
func (s *Service) NodeGetCapabilities(context.Context, *csispec.NodeGetCapabilitiesRequest) (*csispec.NodeGetCapabilitiesResponse, error) {
	out := &csispec.NodeGetCapabilitiesResponse{}
	for _, t := range []csispec.NodeServiceCapability_RPC_Type{
		csispec.NodeServiceCapability_RPC_STAGE_UNSTAGE_VOLUME,
		csispec.NodeServiceCapability_RPC_GET_VOLUME_STATS,
		csispec.NodeServiceCapability_RPC_GET_VOLUME_HEALTH,
		driver.NodeVolumeCondition,
		csispec.NodeServiceCapability_RPC_EXPAND_VOLUME,
		csispec.NodeServiceCapability_RPC_SINGLE_NODE_MULTI_WRITER,
	} {
		out.Capabilities = append(out.Capabilities, &csispec.NodeServiceCapability{
			Type: &csispec.NodeServiceCapability_Rpc{Rpc: &csispec.NodeServiceCapability_RPC{Type: t}},
		})
	}
	return out, nil
}

// NodeStageVolume implements the Node service.
func (s *Service) NodeStageVolume(ctx context.Context, in *csispec.NodeStageVolumeRequest) (*csispec.NodeStageVolumeResponse, error) {
	r, err := s.parseStage(in)
	if err == nil {
		err = s.turn(ctx, "stage", in, func(f *flight) error { return s.stage(f, r) })
	}
	return &csispec.NodeStageVolumeResponse{}, err
}

// NodeUnstageVolume implements the Node service.
func (s *Service) NodeUnstageVolume(ctx context.Context, in *csispec.NodeUnstageVolumeRequest) (*csispec.NodeUnstageVolumeResponse, error) {
	r, err := s.parsePath(in.GetVolumeId(), in.GetStagingTargetPath(), "staging target path")
	if err == nil {
		err = s.turn(ctx, "unstage", in, func(f *flight) error { return s.unstage(f, r) })
	}
	return &csispec.NodeUnstageVolumeResponse{}, err
}

// NodePublishVolume implements the Node service.
func (s *Service) NodePublishVolume(ctx context.Context, in *csispec.NodePublishVolumeRequest) (*csispec.NodePublishVolumeResponse, error) {
	r, err := s.parsePublish(in)
	if err == nil {
		err = s.turn(ctx, "publish", in, func(f *flight) error { return s.publish(f, r) })
	}
	return &csispec.NodePublishVolumeResponse{}, err
}

// NodeUnpublishVolume implements the Node service.
func (s *Service) NodeUnpublishVolume(ctx context.Context, in *csispec.NodeUnpublishVolumeRequest) (*csispec.NodeUnpublishVolumeResponse, error) {
	r, err := s.parsePath(in.GetVolumeId(), in.GetTargetPath(), "target path")
	if err == nil {
		err = s.turn(ctx, "unpublish", in, func(f *flight) error { return s.unpublish(f, r) })
	}
	return &csispec.NodeUnpublishVolumeResponse{}, err
}

// NodeExpandVolume implements the Node service.
func (s *Service) NodeExpandVolume(ctx context.Context, in *csispec.NodeExpandVolumeRequest) (*csispec.NodeExpandVolumeResponse, error) {
	r, err := s.parseExpand(in)
	if err != nil {
		return nil, err
	}
	// Every caller needs the size, not only those that wait for this flight, so it is read
	// afterwards.
	if err := s.turn(ctx, "expand", in, func(f *flight) error { return s.expand(f, r) }); err != nil {
		return nil, err
	}
	dev, err := s.cfg.Attacher.Find(ctx, r.id)
	if err != nil {
		return nil, err
	}
	return &csispec.NodeExpandVolumeResponse{CapacityBytes: dev.Size}, nil
}

// volumeRequest is any request about one volume.
type volumeRequest interface {
	proto.Message
	GetVolumeId() string
}

func (s *Service) turn(ctx context.Context, call string, in volumeRequest, do func(*flight) error) error {
	same, err := proto.MarshalOptions{Deterministic: true}.Marshal(in)
	if err != nil {
		return fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	err = s.flights.do(ctx, in.GetVolumeId(), call, call+"\x00"+string(same), do)
	if err != nil && ctx.Err() != nil {
		return s.explainTimeout(ctx, in.GetVolumeId(), err)
	}
	return err
}

// explainTimeout adds the device's condition to the error of a call that ran out of time: mount,
// unmount, mkfs and fsck all block while the device has no server.
func (s *Service) explainTimeout(ctx context.Context, volume string, timeout error) error {
	id, err := parseID(volume)
	if err != nil {
		return timeout
	}
	d, err := s.cfg.Attacher.Find(context.WithoutCancel(ctx), id) // never blocks
	if err != nil || d.Condition.State != Waiting {
		return timeout
	}
	return fmt.Errorf("%w; %s is waiting for a server: %s", timeout, d.Path, d.Condition.Message)
}

// facts is a volume's current state according to the kernel.
type facts struct {
	device   Device
	attached bool // the device field is valid
	table    mount.Table
}

// look reads a volume's state on this host. It rejects a device that identifies itself as another
// volume's. The zero id has no device.
func (s *Service) look(ctx context.Context, id block.VolumeID) (facts, error) {
	var f facts
	var err error
	if !id.IsZero() {
		f.device, err = s.cfg.Attacher.Find(ctx, id)
		f.attached = err == nil
		if err != nil && !isNotFound(err) {
			return facts{}, fmt.Errorf("device of volume %s: %w", id, err)
		}
	}
	if f.attached && f.device.Volume != id {
		return facts{}, fmt.Errorf("%w: %s belongs to volume %s, not %s", block.ErrCorrupt, f.device.Path, f.device.Volume, id)
	}
	if f.table, err = s.cfg.Mounter.Table(); err != nil {
		return facts{}, err
	}
	s.report(f)
	return f, nil
}

// report logs stale mounts of an earlier device with the same name. They are otherwise ignored,
// because mounts are matched by device number.
func (s *Service) report(f facts) {
	for _, e := range f.table {
		if f.attached && e.Source == f.device.Path && e.Number != f.device.Number || f.attached && e.Node == f.device.Number && e.Orphaned() {
			s.cfg.Log.Warn("found a stale mount of a removed device", "volume_id", f.device.Volume, "device", f.device.Path, "mount", e.Point, "number", e.Number.String())
		}
	}
}

// users are the mounts of a device other than those at the given places.
func (f facts) users(except ...string) mount.Table {
	if !f.attached {
		return nil
	}
	all := append(f.table.FileSystemOf(f.device.Number), f.table.NodesOf(f.device.Number)...)
	return slices.DeleteFunc(all, func(e mount.Entry) bool { return slices.Contains(except, e.Point) })
}
