package node

import (
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/server/block"
)

// LayerMounter is an optional interface of a Mounter whose Mount replays the journal of a read-only
// device on a temporary layer. The layer claims the device, and can outlive an interrupted Mount.
type LayerMounter interface {
	// ReleaseLayers removes the volume's layers that are not mounted. ErrInUse: one is still open,
	// and disappears at the last close.
	ReleaseLayers(volume block.VolumeID) error
}

var _ LayerMounter = (*mount.Linux)(nil)

func (s *Service) releaseLayers(id block.VolumeID) error {
	if layers, ok := s.cfg.Mounter.(LayerMounter); ok {
		return layers.ReleaseLayers(id)
	}
	return nil
}
