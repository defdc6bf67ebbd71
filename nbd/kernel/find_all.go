package kernel

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// FindAll is Find for every volume, in one pass over the devices and in no particular order. It
// omits a volume that has an unreadable device, and returns the others together with the error.
func (m *Manager) FindAll() ([]Device, error) {
	places, err := m.cfg.Kernel.Places()
	if err != nil {
		return nil, err
	}
	best := map[block.VolumeID]Device{}
	var unreadable []block.VolumeID
	var errs []error
	for _, p := range places {
		i, ours := ParseBackend(p.Backend)
		if !ours {
			continue
		}
		switch d, err := m.device(p.Index); {
		case errors.Is(err, block.ErrNotFound): // it has disappeared
		case err != nil:
			unreadable, errs = append(unreadable, i.Volume), append(errs, fmt.Errorf("device of volume %s: %w", i.Volume, err))
		default:
			if other, has := best[d.Volume]; !has || usableFirst(d, other) < 0 {
				best[d.Volume] = d
			}
		}
	}
	for _, id := range unreadable {
		delete(best, id)
	}
	return slices.Collect(maps.Values(best)), errors.Join(errs...)
}
