package image

import (
	"fmt"
	"strings"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// OfflineDisk reads a disk that no server uses. Unlike Disk, it never writes, syncs or repairs, so
// it works on a read-only mount.
type OfflineDisk struct {
	Identity
	dir   vfs.Dir // holds the lock
	cache *chain.Cache

	mu     sync.Mutex
	chains map[index.ChainID]offlineChain // those opened so far; each serves all its snapshots
}

// OpenOffline takes a disk's lock, which keeps servers out until Close. ErrInUse: another process
// has it. ErrFormat, ErrNotFound, ErrCorrupt as Probe.
func OpenOffline(fs vfs.FS, path string) (*OfflineDisk, error) {
	dir, err := fs.OpenDir(path)
	if err != nil {
		return nil, fmt.Errorf("disk %s: %w", path, err)
	}
	id, _, err := readIdentity(dir, path)
	if err == nil {
		if err = dir.Lock(); err != nil {
			err = fmt.Errorf("disk %s: %w", path, err)
		}
	}
	if err != nil {
		_ = dir.Close()
		return nil, err
	}
	return &OfflineDisk{Identity: id, dir: dir, cache: chain.NewCache(), chains: map[index.ChainID]offlineChain{}}, nil
}

// Close releases the lock. The disk's images must be closed first.
func (d *OfflineDisk) Close() error {
	for _, c := range d.chains {
		c.Close()
	}
	return d.dir.Close()
}

// Images lists the volumes that have an image here, sorted. It omits unfinished images.
func (d *OfflineDisk) Images() ([]block.VolumeID, error) {
	return d.volumesIn(device.VolumesDir, func(name string) string { return name })
}

// Quarantined lists the volume of each quarantined image, sorted.
func (d *OfflineDisk) Quarantined() ([]block.VolumeID, error) {
	ids, err := d.volumesIn(device.QuarantineDir, func(name string) string {
		id, _, _ := strings.Cut(name, ".")
		return id
	})
	return ids, device.Unless(err, block.ErrNotFound)
}

func (d *OfflineDisk) volumesIn(name string, idOf func(entry string) string) (ids []block.VolumeID, err error) {
	dir, err := d.dir.OpenDir(name)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	entries, err := dir.ReadDir()
	for _, e := range entries {
		if id, err := block.ParseUUID(idOf(e.Name)); err == nil && e.Dir {
			ids = append(ids, block.VolumeID{UUID: id})
		}
	}
	return ids, err
}

func (d *OfflineDisk) imageDir(id block.VolumeID) (vfs.Dir, error) {
	return d.openDir(device.VolumesDir, id.String())
}

func (d *OfflineDisk) openDir(parent, name string) (vfs.Dir, error) {
	dir, err := d.dir.OpenDir(parent)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	return dir.OpenDir(name)
}

// Describe reads an image's volume.json, even if its other files are damaged.
func (d *OfflineDisk) Describe(id block.VolumeID) (Description, error) {
	dir, err := d.imageDir(id)
	if err != nil {
		return Description{}, err
	}
	defer dir.Close()
	desc, err := volume.ReadDescription(dir)
	if err == nil && desc.ID != id {
		err = fmt.Errorf("%w: it describes volume %s", block.ErrCorrupt, desc.ID)
	}
	if err != nil {
		return Description{}, fmt.Errorf("%s: %w", volume.DescriptionFile, err)
	}
	return desc, nil
}
