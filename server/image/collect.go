package image

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
)

func compareVolumes(a, b block.VolumeID) int { return a.Compare(b.UUID) }

// holder tracks one volume on the disk. Its lock is held while the volume's directory is created,
// opened, checked or quarantined.
type holder struct {
	mu     turn
	exists atomic.Bool           // the directory exists; changed with mu held
	img    atomic.Pointer[Image] // nil: not open; changed with mu held
	looked bool                  // Arriving need not open the image, even if img is nil
	// proven is the last value of sharing.searches at which it supplied blocks as a distant relative.
	proven atomic.Uint64
	// reflinks counts the events that may have shared the image's blocks: its clones, its fills, those
	// of relatives, and all that happened before the disk was opened.
	reflinks atomic.Uint64
	written  atomic.Int64 // see Disk.ImageWritten
	scanned  scanResult   // belongs to Disk.Defragment
	backlog  backlog      // of Disk.Preallocate

	dir     string       // set if the directory is not named after the volume
	joining turn         // held to choose the volume's chain
	cutting atomic.Int32 // unfinished attempts to create the volume that have a layer

	losses    losses
	lostChain atomic.Pointer[chainID] // the chain whose damage keeps the snapshot from being opened
	examined  atomic.Bool             // see Disk.examine
}

func newHolder() *holder { return &holder{mu: newTurn(), joining: newTurn()} }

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
		h = newHolder()
		d.holders[id] = h
	}
	return h
}

// Images lists the volumes that have a directory here, sorted.
func (d *Disk) Images() []block.VolumeID {
	d.mu.Lock()
	ids := make([]block.VolumeID, 0, len(d.holders))
	for id, h := range d.holders {
		if h.exists.Load() {
			ids = append(ids, id)
		}
	}
	d.mu.Unlock()
	slices.SortFunc(ids, compareVolumes)
	return ids
}

// HasImage reports whether Images lists a volume. It never waits for the device.
func (d *Disk) HasImage(id block.VolumeID) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.holders[id]
	return h != nil && h.exists.Load()
}

// Image opens a volume's image. Later calls return the same Image until it is closed. ErrNotFound:
// this disk has no such image. ErrCorrupt, ErrFormat: it cannot be opened.
func (d *Disk) Image(id block.VolumeID) (*Image, error) {
	if err := d.enter(); err != nil {
		return nil, err
	}
	defer d.leave()
	h, err := d.holder(id)
	if err != nil {
		return nil, err
	}
	defer h.mu.Unlock()
	return h.open(d, id)
}

// open is called with the holder's lock.
func (h *holder) open(d *Disk, id block.VolumeID) (_ *Image, err error) {
	img := h.img.Load()
	if img == nil {
		if img, err = openImage(d, id, cmp.Or(h.dir, id.String())); err != nil {
			return nil, err
		}
		h.img.Store(img)
	}
	img.idle.Store(false)
	return img, nil
}

// close closes the image if it is open. Called with the holder's lock.
func (h *holder) close(sync bool) error {
	img := h.img.Swap(nil)
	if img == nil {
		return nil
	}
	return img.close(sync)
}

// Arriving returns the migrating extent groups of a volume's image, in order, and its sealed
// generation. It opens a closed image only once for this check, unless that fails for a reason that
// may pass. It returns the errors of Image.
func (d *Disk) Arriving(id block.VolumeID) (runs []block.RunIndex, g block.Generation, err error) {
	if err := d.enter(); err != nil {
		return nil, 0, err
	}
	defer d.leave()
	h, err := d.holder(id)
	if err != nil {
		return nil, 0, err
	}
	defer h.mu.Unlock()
	first := h.img.Load() == nil
	if first && h.looked {
		return nil, 0, nil
	}
	img, err := h.open(d, id)
	h.looked = err == nil || neverOpens(err)
	if err != nil {
		return nil, 0, err
	}
	runs, g = img.index.arriving(), img.Generation()
	if first && !img.hasLeftovers() { // it need not stay open
		err = h.close(false)
	}
	return runs, g, err
}

// hasLeftovers reports whether the collector or Tidy may have extent groups to free.
func (i *Image) hasLeftovers() bool { return len(i.index.arriving())+len(i.strayRuns()) > 0 }

// CreateImage durably creates and opens an empty image, with no extents and generation 0. An
// existing image is returned unchanged.
func (d *Disk) CreateImage(desc Description) (*Image, error) {
	return d.create(desc, func() error { return createImage(d, desc, link{}) })
}

// create opens an image, after calling write if it does not exist.
func (d *Disk) create(desc Description, write func() error) (*Image, error) {
	if err := block.ValidateSize(desc.Size); err != nil {
		return nil, err
	}
	if err := d.enter(); err != nil {
		return nil, err
	}
	defer d.leave()
	h := d.place(desc.ID)
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.exists.Load() {
		if err := write(); err != nil {
			return nil, fmt.Errorf("create volume %s on disk %s: %w", desc.ID, d.name, d.failOnIOError(err))
		}
		h.exists.Store(true)
	}
	return h.open(d, desc.ID)
}

// Quarantine waits for an image's operations, closes it, and durably moves its files to
// quarantine/, unless its snapshots still need them. ErrNotFound: this disk has no such image. The
// volume must be deleted or reverted, or have a complete replica elsewhere.
func (d *Disk) Quarantine(id block.VolumeID, reason string) error {
	if err := d.enter(); err != nil {
		return err
	}
	defer d.leave()
	h, err := d.holder(id)
	if err != nil {
		return err
	}
	defer h.mu.Unlock()
	return d.putAside(h, id, reason)
}

// putAside is Quarantine, called with the holder's lock.
func (d *Disk) putAside(h *holder, id block.VolumeID, reason string) error {
	if retired, err := d.retire(h, id); retired || err != nil {
		return err
	}
	h.lostChain.Store(nil)
	h.examined.Store(false)
	_ = h.close(false) // no sync: quarantined data has no durability guarantee
	if err := d.moveAway(id.String(), reason); err != nil {
		if errors.Is(err, block.ErrNotFound) { // already removed
			h.exists.Store(false)
		}
		return fmt.Errorf("quarantine volume %s on disk %s: %w", id, d.name, d.failOnIOError(err))
	}
	h.exists.Store(false)
	d.log.Info("image quarantined", "disk_id", d.name, "volume_id", id.String(), "reason", reason)
	return nil
}

// Quarantined lists the volumes that have quarantined files, or layers that may be unused, sorted.
// If the directory cannot be read, it logs the error and lists only the latter.
func (d *Disk) Quarantined() []block.VolumeID {
	if d.enter() != nil {
		return nil
	}
	defer d.leave()
	list, err := d.quarantined("")
	if err != nil {
		d.log.Warn("cannot list the quarantine directory", "disk_id", d.name, "err", err)
	}
	ids := d.orphans()
	for _, name := range list {
		text, _, _ := strings.Cut(name, ".")
		if id, err := block.ParseUUID(text); err == nil {
			ids = append(ids, block.VolumeID{UUID: id})
		}
	}
	slices.SortFunc(ids, compareVolumes)
	return slices.Compact(ids)
}

// Purge deletes a volume's quarantined files, if any. The caller must have proof that they are no
// longer needed.
func (d *Disk) Purge(id block.VolumeID) error {
	if err := d.enter(); err != nil {
		return err
	}
	defer d.leave()
	if err := d.purgeDamagedChains(id); err != nil {
		return err
	}
	if err := d.purge(id); err != nil {
		return err
	}
	return d.purgeLayers(id)
}
