package image

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/upkeep"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// holder tracks one volume on the disk. Its lock is held while the volume's directory is created,
// opened, checked or quarantined.
type holder struct {
	volume.Entry
	disk *Disk

	mu     device.Turn
	img    atomic.Pointer[Image] // nil: not open; changed with mu held
	looked bool                  // Arriving need not open the image, even if img is nil

	scanned upkeep.ScanResult // belongs to Disk.Defragment
	backlog upkeep.Backlog    // of Disk.Preallocate

	lostChain atomic.Pointer[index.ChainID] // the chain whose damage keeps the snapshot from being opened
	examined  atomic.Bool                   // see Disk.examine
}

func newHolder(d *Disk, id block.VolumeID) *holder {
	h := &holder{disk: d, mu: device.NewTurn()}
	h.ID, h.Owner, h.SpaceWatcher = id, h, &h.backlog
	return h
}

// withHolder is an operation that calls use with the lock of a volume's holder. ErrNotFound: the
// volume has no directory.
func (d *Disk) withHolder(id block.VolumeID, use func(*holder) error) error {
	if err := d.device.Enter(); err != nil {
		return err
	}
	defer d.device.Leave()
	d.mu.Lock()
	h := d.holders[id]
	d.mu.Unlock()
	if h != nil {
		h.mu.Lock()
		defer h.mu.Unlock()
		if h.Exists.Load() {
			return use(h)
		}
	}
	return fmt.Errorf("volume %s: %w on disk %s", id, block.ErrNotFound, d.device.Name)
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
	return slices.SortedFunc(maps.Values(d.holders), func(a, b *holder) int { return volume.CompareVolumes(a.ID, b.ID) })
}

// open is called with the holder's lock.
func (h *holder) open() (_ *Image, err error) {
	img := h.img.Load()
	if img == nil {
		if img, err = openImage(h.disk, h.ID, cmp.Or(h.Dir, h.ID.String())); err != nil {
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
	if !h.Exists.Load() {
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

// EnsureOpen implements volume.ImageOwner.
func (h *holder) EnsureOpen() error {
	_, err := h.openIfUsable()
	return err
}

// WhileClosed implements volume.ImageOwner.
func (h *holder) WhileClosed(sync bool, do func() error) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if err := h.close(sync); err != nil {
		return err
	}
	return do()
}

// diskCatalog gives the layers below the holders of a disk.
type diskCatalog struct{ disk *Disk }

func (c diskCatalog) EntryFor(id block.VolumeID) *volume.Entry { return &c.disk.place(id).Entry }

func (c diskCatalog) Existing(id block.VolumeID) *volume.Entry {
	c.disk.mu.Lock()
	defer c.disk.mu.Unlock()
	if h := c.disk.holders[id]; h != nil && h.Exists.Load() {
		return &h.Entry
	}
	return nil
}

func (c diskCatalog) ListImages() []block.VolumeID { return c.disk.Images() }

func (c diskCatalog) NewRetired(source block.VolumeID, dir string) *volume.Entry {
	h := newHolder(c.disk, source)
	h.Dir = dir
	return &h.Entry
}

func (c diskCatalog) NoteLosses(id block.VolumeID, damage chain.Damage) {
	if len(damage.Ranges) > 0 && c.disk.place(id).Losses.Add(damage) {
		c.disk.foundDamage()
	}
}

// OpenImages lists the open images by volume, except those being opened or closed. It takes no
// volume's lock, so it never waits for the device.
func (d *Disk) OpenImages() (open []*Image) {
	for _, h := range d.all() {
		if i := h.img.Load(); i != nil {
			open = append(open, i)
		}
	}
	return open
}

// IdleImages lists, by volume, the open images that Image and CreateImage have not returned since
// the previous call.
func (d *Disk) IdleImages() (idle []*Image) {
	if d.device.Enter() != nil {
		return nil
	}
	defer d.device.Leave()
	for _, i := range d.OpenImages() {
		if unused := i.idle.Swap(true); !i.handle.Borrowed.Swap(false) && unused && !i.loading.running.Load() {
			idle = append(idle, i)
		}
	}
	return idle
}

// CloseIfIdle syncs and closes an image that IdleImages listed, unless it was looked up since.
// Disk.Image opens it again. The sync comes first because the kernel may forget a write-back error
// of a file that is not open; a failure ends the disk's instance as always.
func (i *Image) CloseIfIdle() error {
	d := i.disk
	if err := d.device.Enter(); err != nil {
		return err
	}
	defer d.device.Leave()
	h := d.place(i.handle.ID)
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.img.Load() != i || !i.idle.Load() {
		return nil
	}
	h.looked = !i.hasLeftovers()
	return h.close(true)
}
