package image

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// DamagedChains returns the source of each chain with snapshots that cannot be opened, or that have
// bad blocks. It opens no intact snapshot, and no base that an earlier call has found.
func (d *Disk) DamagedChains() (sources []block.VolumeID) {
	if d.device.Enter() != nil {
		return nil
	}
	defer d.device.Leave()
	sources, _ = d.lostChains() // the next call finds the rest
	for _, h := range d.histories.All() {
		if slices.ContainsFunc(h.Snapshots(), d.hasLosses) {
			sources = append(sources, h.ID.Source)
		}
	}
	slices.SortFunc(sources, volume.CompareVolumes)
	return slices.Compact(sources)
}

// lostChains returns the source of each snapshot whose chain is missing, damaged or without its
// base. After an error, the list may be incomplete.
func (d *Disk) lostChains() (sources []block.VolumeID, err error) {
	layers := d.histories.Layers()
	for _, id := range d.Images() {
		if !slices.ContainsFunc(layers[id], func(l snapshot.PlacedLayer) bool { return !l.Broken }) {
			err = errors.Join(err, d.examine(id))
		}
		if lost := d.place(id).lostChain.Load(); lost != nil {
			sources = append(sources, lost.Source)
		}
	}
	for _, h := range d.histories.All() {
		if h.HasBase.Load() || len(h.Snapshots()) == 0 {
			continue
		}
		if failure := h.CheckBase(); errors.Is(failure, block.ErrCorrupt) {
			sources = append(sources, h.ID.Source)
		} else {
			err = errors.Join(err, failure)
		}
	}
	return sources, err
}

// DamagedImages lists the plain images that have bad blocks; see Image.Damaged.
func (d *Disk) DamagedImages() []block.VolumeID {
	if d.device.Enter() != nil {
		return nil
	}
	defer d.device.Leave()
	layers := d.histories.Layers()
	return slices.DeleteFunc(d.Images(), func(id block.VolumeID) bool { return len(layers[id]) > 0 || !d.hasLosses(id) })
}

// hasLosses reports whether a volume has losses in the extents that it has on this disk.
func (d *Disk) hasLosses(id block.VolumeID) bool {
	h := d.place(id)
	set := h.Losses.Get().Ranges
	if len(set) == 0 {
		return false
	}
	img, _ := h.openIfUsable() // after an error, the next call tries again
	if img == nil {
		return false
	}
	here := len(img.index.RegionsOf(set)) > 0
	if !here {
		h.Losses.Remove(set)
	}
	return here
}

// examine opens an image once, unless it is plain, so that noteLostChain can see it.
func (d *Disk) examine(id block.VolumeID) error {
	h := d.place(id)
	if h.examined.Load() {
		return nil
	}
	err := d.findDataFile(id)
	if errors.Is(err, block.ErrNotFound) {
		_, err = h.openIfUsable()
	}
	h.examined.Store(err == nil)
	return err
}

// findDataFile returns nil if a volume's image is plain, without opening it.
func (d *Disk) findDataFile(id block.VolumeID) error {
	_, err := d.device.FromDir(id.String(), datafile.Stat)
	return err
}

// noteLostChain records the result of openLogged. An image without extents has nothing to lose: its
// replica has moved away, and no primary would replace it.
func (i *Image) noteLostChain(err error) {
	lost := &i.disk.place(i.handle.ID).lostChain
	if err == nil {
		lost.Store(nil)
	} else if errors.Is(err, block.ErrCorrupt) && i.hasExtents() && lost.Swap(new(i.handle.Headers.Current().Link.Chain)) == nil {
		i.disk.foundDamage()
	}
}

func (i *Image) hasExtents() bool { return i.index.LastPresent(i.Size()) > 0 }
