package nodetest

import (
	"context"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// BindView implements node.Mounter. A view is only what the mount table shows of a real one.
func (p *Plugin) BindView(id block.VolumeID, n mount.Number, target string) error {
	d, err := p.Find(context.Background(), id)
	if err != nil {
		return err
	}
	return p.BindNode(d.Path, target, n, true)
}

// GrowViews implements node.Mounter.
func (p *Plugin) GrowViews(block.VolumeID) error { return nil }

// ReleaseViews implements node.Mounter.
func (p *Plugin) ReleaseViews(block.VolumeID) error { return nil }

// ReleaseLayers implements node.Mounter. The host has no replay layers.
func (p *Plugin) ReleaseLayers(block.VolumeID) error { return nil }
