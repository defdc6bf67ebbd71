package image

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// holder tracks one volume on the disk. Its lock is held while the volume's directory is created,
// opened, checked or quarantined.
type holder struct {
	volumeEntry
	disk *Disk

	mu     turn
	img    atomic.Pointer[Image] // nil: not open; changed with mu held
	looked bool                  // Arriving need not open the image, even if img is nil

	scanned scanResult // belongs to Disk.Defragment
	backlog backlog    // of Disk.Preallocate

	lostChain atomic.Pointer[chainID] // the chain whose damage keeps the snapshot from being opened
	examined  atomic.Bool             // see Disk.examine
}

func newHolder(d *Disk, id block.VolumeID) *holder {
	h := &holder{disk: d, mu: newTurn()}
	h.id, h.owner, h.watcher = id, h, &h.backlog
	return h
}

// holder returns the volume's holder, locked, if the volume has a directory.
func (d *Disk) holder(id block.VolumeID) (*holder, error) {
	d.mu.Lock()
	h := d.holders[id]
	d.mu.Unlock()
	if h != nil {
		h.mu.Lock()
		if h.exists.Load() {
			return h, nil
		}
		h.mu.Unlock()
	}
	return nil, fmt.Errorf("volume %s: %w on disk %s", id, block.ErrNotFound, d.name)
}

// place returns the volume's holder, creating it if necessary. The directory need not exist.
func (d *Disk) place(id block.VolumeID) *holder {
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.holders[id]
	if h == nil {
		h = newHolder(d, id)
		d.holders[id] = h
	}
	return h
}

// all returns every holder, sorted by volume.
func (d *Disk) all() []*holder {
	d.mu.Lock()
	defer d.mu.Unlock()
	list := make([]*holder, 0, len(d.holders))
	for _, id := range slices.SortedFunc(maps.Keys(d.holders), compareVolumes) {
		list = append(list, d.holders[id])
	}
	return list
}

// open is called with the holder's lock.
func (h *holder) open() (_ *Image, err error) {
	img := h.img.Load()
	if img == nil {
		if img, err = openImage(h.disk, h.id, cmp.Or(h.dir, h.id.String())); err != nil {
			return nil, err
		}
		h.img.Store(img)
	}
	img.idle.Store(false)
	return img, nil
}

// openIfUsable opens the image, and returns nil if it is missing or corrupt.
func (h *holder) openIfUsable() (*Image, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.exists.Load() {
		return nil, nil
	}
	img, err := h.open()
	if errors.Is(err, block.ErrCorrupt) {
		return nil, nil
	}
	return img, err
}

// close closes the image if it is open. Called with the holder's lock.
func (h *holder) close(sync bool) error {
	img := h.img.Swap(nil)
	if img == nil {
		return nil
	}
	return img.close(sync)
}

// ensureOpen implements imageOwner.
func (h *holder) ensureOpen() error {
	_, err := h.openIfUsable()
	return err
}

// whileClosed implements imageOwner.
func (h *holder) whileClosed(sync bool, do func() error) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if err := h.close(sync); err != nil {
		return err
	}
	return do()
}

// diskCatalog gives the layers below the holders of a disk.
type diskCatalog struct{ disk *Disk }

func (c diskCatalog) entryFor(id block.VolumeID) *volumeEntry { return &c.disk.place(id).volumeEntry }

func (c diskCatalog) existing(id block.VolumeID) *volumeEntry {
	c.disk.mu.Lock()
	defer c.disk.mu.Unlock()
	if h := c.disk.holders[id]; h != nil && h.exists.Load() {
		return &h.volumeEntry
	}
	return nil
}

func (c diskCatalog) listImages() []block.VolumeID { return c.disk.Images() }

func (c diskCatalog) newRetired(source block.VolumeID, dir string) *volumeEntry {
	h := newHolder(c.disk, source)
	h.dir = dir
	return &h.volumeEntry
}

func (c diskCatalog) noteLosses(id block.VolumeID, damage chain.Damage) {
	if len(damage.Ranges) > 0 && c.disk.place(id).losses.add(damage) {
		c.disk.foundDamage()
	}
}
