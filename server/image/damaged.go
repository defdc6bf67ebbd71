package image

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// DamagedChains returns the source of each chain with snapshots that cannot be opened, or that need a
// new primary to repair them. It opens no snapshot, and no base that an earlier call has found.
func (d *Disk) DamagedChains() (sources []block.VolumeID) {
	if d.enter() != nil {
		return nil
	}
	defer d.leave()
	for _, h := range d.histories.all() {
		if h.damaged() {
			sources = append(sources, h.id.source)
		}
	}
	return sources
}

func (h *history) damaged() bool {
	if err := h.open(); err != nil {
		return errors.Is(err, block.ErrCorrupt)
	}
	layers := h.chain.Layers()
	if slices.ContainsFunc(layers, func(l *chain.Layer) bool { return l.Broken }) {
		return true
	}
	return len(layers) > 0 && !h.hasBase.Load() && errors.Is(h.checkBase(), block.ErrCorrupt) || h.losses.await(layers)
}
