package share

import (
	"context"
	"fmt"
	"slices"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// NodePublishVolume implements the Node service. The ordinary service unpublishes any mount.
func (s *Service) NodePublishVolume(ctx context.Context, in *csispec.NodePublishVolumeRequest) (*csispec.NodePublishVolumeResponse, error) {
	if !isShared(in) || in.GetVolumeId() == "" {
		return s.NodeServer.NodePublishVolume(ctx, in)
	}
	if err := s.publish(ctx, in); err != nil {
		return nil, fmt.Errorf("volume %.60s: %w", in.GetVolumeId(), err)
	}
	return &csispec.NodePublishVolumeResponse{}, nil
}

func (s *Service) publish(ctx context.Context, in *csispec.NodePublishVolumeRequest) error {
	target, err := resolve(in.GetTargetPath(), "target path")
	if err != nil {
		return err
	}
	notStaged := fmt.Errorf("%w: it is not staged at %.200q: stage it first", block.ErrPrecondition, in.GetStagingTargetPath())
	v := s.find(in.GetVolumeId())
	if v == nil {
		return notStaged
	}
	rec := v.record()
	o, err := parseOptions(rec.FSType, in.GetVolumeCapability().GetMount().GetMountFlags())
	if err != nil {
		return err
	}
	staging, _ := host.Resolve(in.GetStagingTargetPath()) // an invalid path is not the staging path
	switch _, staged, err := v.client.mounts(rec.Volume); {
	case err != nil:
		return err
	case !staged || staging != rec.Staging:
		return notStaged
	case target == staging || strings.HasPrefix(target, staging+"/"):
		return fmt.Errorf("%w: target path %s is inside the staging target path", block.ErrInvalid, target)
	case in.GetPublishContext()[driver.AttachmentKey] != rec.Client || v.relay.Abandoned():
		return fmt.Errorf("%w: it is still staged from an earlier attachment: unstage it first by deleting the pods on this node that use it", block.ErrPrecondition)
	}
	if supersedes(in.GetSecrets(), rec.Secrets) {
		if err := v.replaceSecret(in.GetSecrets()); err != nil {
			return err
		}
	}
	readOnly := rec.ReadOnly || o.readOnly || in.GetReadonly()
	if there, err := placed(rec.Volume, target, readOnly); there || err != nil {
		return err
	}
	if h, _, message := v.health(); h == waiting {
		return fmt.Errorf("%w: %s", block.ErrUnavailable, message)
	}
	return v.client.bind(ctx, rec.Volume, target, readOnly)
}

// NodeExpandVolume implements the Node service. It waits for the exporter, which grows the file
// system by itself.
func (s *Service) NodeExpandVolume(ctx context.Context, in *csispec.NodeExpandVolumeRequest) (*csispec.NodeExpandVolumeResponse, error) {
	v := s.find(in.GetVolumeId())
	if v == nil || in.GetVolumePath() == "" {
		return s.NodeServer.NodeExpandVolume(ctx, in)
	}
	if err := v.mountedAt(in.GetVolumePath()); err != nil {
		return nil, err
	}
	var capacity int64
	grown := wait.Until(ctx, poll, func() bool {
		state, _ := v.current()
		capacity = state.GetCapacity()
		return capacity >= max(in.GetCapacityRange().GetRequiredBytes(), 1) || v.relay.Abandoned()
	})
	switch limit := in.GetCapacityRange().GetLimitBytes(); {
	case v.relay.Abandoned():
		return nil, fmt.Errorf("%w: volume %s: %s", block.ErrPrecondition, v.id, wasAbandoned)
	case !grown:
		return nil, fmt.Errorf("%w: volume %s: its exporter has not grown the file system yet: see `gabion status`", block.ErrUnavailable, v.id)
	case limit > 0 && capacity > limit:
		return nil, fmt.Errorf("%w: volume %s has %d bytes already, more than the limit of %d", block.ErrTooLarge, v.id, capacity, limit)
	}
	return &csispec.NodeExpandVolumeResponse{CapacityBytes: capacity}, nil
}

// mountedAt returns ErrNotFound unless a path is a target of the volume, or its staging path.
func (v *volume) mountedAt(path string) error {
	all, _, err := v.client.mounts(v.id.String())
	if err != nil {
		return err
	}
	resolved, _ := host.Resolve(path) // nothing is mounted at an invalid path
	if points := all.Points(); slices.Contains(points, resolved) || slices.Contains(points, mountPoint(resolved)) {
		return nil
	}
	return fmt.Errorf("%w: volume %s is not mounted at %s", block.ErrNotFound, v.id, path)
}
