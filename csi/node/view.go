package node

import (
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/server/block"
)

// ViewMounter is an optional interface of a Mounter. A view is a read-only block device over a
// volume's writable device. With a Mounter that has no views, a raw volume that is published
// read-only gets only a read-only mount of its node, which does not stop writes on Linux.
type ViewMounter interface {
	// BindView creates a view of the volume's device n and binds it at the file target. The mount
	// table reports it as a read-only mount of n's node. An error may leave an unbound view.
	BindView(volume block.VolumeID, n mount.Number, target string) error
	// GrowViews makes the volume's views as large as its device.
	GrowViews(volume block.VolumeID) error
	// ReleaseViews removes the volume's unbound views. ErrInUse: a process still has one open, and
	// it disappears when the process closes it.
	ReleaseViews(volume block.VolumeID) error
}

var _ ViewMounter = (*mount.Linux)(nil)

func (s *Service) growViews(id block.VolumeID) error {
	if views, ok := s.cfg.Mounter.(ViewMounter); ok {
		return views.GrowViews(id)
	}
	return nil
}

func (s *Service) releaseViews(id block.VolumeID) error {
	if views, ok := s.cfg.Mounter.(ViewMounter); ok {
		return views.ReleaseViews(id)
	}
	return nil
}
