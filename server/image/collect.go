package image

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// Images lists the volumes that have a directory here, sorted.
func (d *Disk) Images() []block.VolumeID {
	d.mu.Lock()
	ids := make([]block.VolumeID, 0, len(d.holders))
	for id, h := range d.holders {
		if h.Exists.Load() {
			ids = append(ids, id)
		}
	}
	d.mu.Unlock()
	slices.SortFunc(ids, volume.CompareVolumes)
	return ids
}

// HasImage reports whether Images lists a volume. It never waits for the device.
func (d *Disk) HasImage(id block.VolumeID) bool { return diskCatalog{d}.Existing(id) != nil }

// Image opens a volume's image. Later calls return the same Image until it is closed. ErrNotFound:
// this disk has no such image. ErrCorrupt, ErrFormat: it cannot be opened.
func (d *Disk) Image(id block.VolumeID) (img *Image, err error) {
	err = d.withHolder(id, func(h *holder) error {
		img, err = h.open()
		return err
	})
	return img, err
}

// Arriving returns the migrating extent groups of a volume's image, in order, and its sealed
// generation. It opens a closed image only once for this check, unless that fails for a reason that
// may pass. It returns the errors of Image.
func (d *Disk) Arriving(id block.VolumeID) (groups []block.GroupIndex, g block.Generation, err error) {
	err = d.withHolder(id, func(h *holder) error {
		first := h.img.Load() == nil
		if first && h.looked {
			return nil
		}
		img, err := h.open()
		h.looked = err == nil || device.NeverOpens(err)
		if err != nil {
			return err
		}
		groups, g = img.index.Arriving(), img.Generation()
		if first && !img.hasLeftovers() { // it need not stay open
			return h.close(false)
		}
		return nil
	})
	return groups, g, err
}

// hasLeftovers reports whether the collector or Tidy may have extent groups to free.
func (i *Image) hasLeftovers() bool {
	return len(i.index.Arriving())+len(i.disk.histories.StrayExtentGroups(i.handle)) > 0
}

// CreateImage durably creates and opens an empty image, with no extents and generation 0. An
// existing image is returned unchanged.
func (d *Disk) CreateImage(desc Description) (*Image, error) {
	return d.create(desc, func() error { return createImage(d, desc, index.Link{}) })
}

// create opens an image, after calling write if it does not exist.
func (d *Disk) create(desc Description, write func() error) (*Image, error) {
	if err := block.ValidateSize(desc.Size); err != nil {
		return nil, err
	}
	if err := d.device.Enter(); err != nil {
		return nil, err
	}
	defer d.device.Leave()
	h := d.place(desc.ID)
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.Exists.Load() {
		if err := write(); err != nil {
			if !errors.Is(err, fs.ErrPermission) { // a refusal loses no write, so the other images stay in service
				err = d.device.FailOnIOError(err)
			}
			return nil, fmt.Errorf("create volume %s on disk %s: %w", desc.ID, d.device.Name, err)
		}
		h.Exists.Store(true)
	}
	return h.open()
}

// Quarantine waits for an image's operations, closes it, and durably moves its files to
// quarantine/, unless its snapshots still need them. ErrNotFound: this disk has no such image. The
// volume must be deleted or reverted, or have a complete replica elsewhere.
func (d *Disk) Quarantine(id block.VolumeID, reason string) error {
	return d.withHolder(id, func(h *holder) error { return d.putAside(h, id, reason) })
}

// putAside is Quarantine, called with the holder's lock.
func (d *Disk) putAside(h *holder, id block.VolumeID, reason string) error {
	if retired, err := d.retire(h, id); retired || err != nil {
		return err
	}
	h.lostChain.Store(nil)
	h.examined.Store(false)
	_ = h.close(false) // no sync: quarantined data has no durability guarantee
	if err := d.device.MoveAway(id.String(), reason); err != nil {
		if errors.Is(err, block.ErrNotFound) { // already removed
			h.Exists.Store(false)
		}
		return fmt.Errorf("quarantine volume %s on disk %s: %w", id, d.device.Name, d.device.FailOnIOError(err))
	}
	h.Exists.Store(false)
	d.device.Log.Info("image quarantined", "disk_id", d.device.Name, "volume_id", id.String(), "reason", reason)
	return nil
}

// Quarantined lists the volumes that have quarantined files, or layers that may be unused, sorted.
// If the directory cannot be read, it logs the error and lists only the latter.
func (d *Disk) Quarantined() []block.VolumeID {
	if d.device.Enter() != nil {
		return nil
	}
	defer d.device.Leave()
	list, err := d.device.Quarantined("")
	if err != nil {
		d.device.Log.Warn("cannot list the quarantine directory", "disk_id", d.device.Name, "err", err)
	}
	ids := d.orphans()
	for _, name := range list {
		text, _, _ := strings.Cut(name, ".")
		if id, err := block.ParseUUID(text); err == nil {
			ids = append(ids, block.VolumeID{UUID: id})
		}
	}
	slices.SortFunc(ids, volume.CompareVolumes)
	return slices.Compact(ids)
}

// Purge deletes a volume's quarantined files, if any. The caller must have proof that they are no
// longer needed.
func (d *Disk) Purge(id block.VolumeID) error {
	if err := d.device.Enter(); err != nil {
		return err
	}
	defer d.device.Leave()
	if err := d.histories.PurgeDamagedChains(id); err != nil {
		return err
	}
	if err := d.device.Purge(id); err != nil {
		return err
	}
	return d.purgeLayers(id)
}

// retire closes a volume's image if it is a base, and leaves it to its snapshots if there are any.
// Called with the holder's lock.
func (d *Disk) retire(h *holder, id block.VolumeID) (retired bool, err error) {
	// A running operation may make the image a base, so each decision follows a close.
	if len(d.histories.Of(id)) == 0 {
		if _ = h.close(false); len(d.histories.Of(id)) == 0 {
			return false, nil
		}
	}
	img, err := h.open()
	if err != nil && !errors.Is(err, block.ErrCorrupt) {
		return false, err
	}
	for _, other := range d.histories.Of(id) {
		defer other.Linked.Store(false)
	}
	if img == nil {
		return d.histories.RetireCorrupt(&h.Entry)
	}
	err = errors.Join(h.close(img.content.BaseChain() != nil), d.Err())
	heir := img.content.BaseChain()
	if err != nil || !heir.HasLayers() {
		return false, err
	}
	return heir.Inherit(&h.Entry)
}

// CreateSnapshotImage is CreateImage for a logged snapshot of a source, which need not be on this
// disk. older lists the source's earlier snapshots, or the latest of them. A wrong list costs only
// space.
func (d *Disk) CreateSnapshotImage(desc Description, source block.VolumeID, older []block.VolumeID) (*Image, error) {
	if source.IsZero() || source == desc.ID {
		return nil, fmt.Errorf("%w: volume %s cannot be a snapshot of volume %s", block.ErrInvalid, desc.ID, source)
	}
	live := func() (*snapshot.History, error) { return d.liveHistory(source) }
	return d.create(desc, func() error {
		return d.histories.Insert(source, desc.ID, older, live, func(place index.Link) error { return createImage(d, desc, place) })
	})
}

// liveHistory makes a source's image a base if it can be one, and returns its chain.
func (d *Disk) liveHistory(source block.VolumeID) (*snapshot.History, error) {
	img, err := d.place(source).openIfUsable()
	if img == nil {
		return nil, err
	}
	err = img.handle.Operation("link volume "+img.handle.Name, func() error { return img.content.JoinDurably(true) })
	if errors.Is(err, block.ErrShutdown) { // it is being deleted
		return nil, nil
	}
	return img.content.BaseChain(), err
}
