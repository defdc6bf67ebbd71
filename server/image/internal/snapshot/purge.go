package snapshot

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file deletes chains that have no valid manifest; see "Deletions" in SNAPSHOTS.md.

// PurgeDamagedChains deletes those that a purge of a volume proves to be obsolete. The volume's
// quarantined images are part of that proof, so they must stay until it has succeeded.
func (s *Histories) PurgeDamagedChains(id block.VolumeID) error {
	for _, h := range s.All() {
		if !errors.Is(h.Open(), block.ErrCorrupt) {
			continue
		}
		obsolete, err := h.obsoleteWith(id)
		if obsolete {
			if err = h.removeFiles(); err == nil {
				s.remove(h)
			}
		}
		if err != nil {
			return fmt.Errorf("purge %s/%s on disk %s: %w", SnapshotsDir, h.ID, s.disk.Name, err)
		}
	}
	return nil
}

// obsoleteWith reports whether a damaged chain may be deleted by a purge of a volume.
func (h *History) obsoleteWith(purged block.VolumeID) (bool, error) {
	if proven, err := h.wasGivenUp(purged); !proven {
		return false, err
	}
	for _, id := range h.Images.ListImages() {
		if uses, err := h.mayServe(h.Disk.Volumes, id.String()); err != nil || uses {
			return false, device.Unless(err, block.ErrNotFound)
		}
	}
	return true, nil
}

// wasGivenUp reports whether the purged volume is a quarantined snapshot of the chain. For its
// source, any such snapshot counts, and so does a chain that has no manifest file, as after a
// crash.
func (h *History) wasGivenUp(purged block.VolumeID) (bool, error) {
	prefix := purged.String()
	if purged == h.ID.Source {
		if committed, err := h.hasManifestFile(); !committed {
			return err == nil, err
		}
		prefix = ""
	}
	names, err := h.Disk.Quarantined(prefix)
	for _, name := range names {
		used, failure := h.mayServe(h.Disk.Quarantine, name)
		if errors.Is(failure, block.ErrNotFound) { // the purge of any volume may have begun here
			continue
		}
		if used { // even after a read error, which may be why it was quarantined
			return true, nil
		}
		err = errors.Join(err, failure)
	}
	return false, err
}

func (h *History) hasManifestFile() (bool, error) {
	dir, err := h.openDir()
	if err != nil {
		return false, device.Unless(err, block.ErrNotFound)
	}
	defer dir.Close()
	return chain.HasManifestFile(dir)
}

// mayServe reports whether the image in a directory may be a snapshot of the chain. That includes
// any logged snapshot whose header is damaged or unreadable. It returns ErrNotFound if the
// directory or its index is missing.
func (h *History) mayServe(parent vfs.Dir, name string) (bool, error) {
	dir, err := parent.OpenDir(name)
	if err != nil {
		return false, err
	}
	defer dir.Close()
	if _, err := dir.Stat(datafile.FileName); !errors.Is(err, block.ErrNotFound) {
		return false, err
	}
	stored, err := index.ReadNewestHeader(dir)
	if errors.Is(err, block.ErrCorrupt) && !errors.Is(err, block.ErrNotFound) {
		return true, nil
	}
	return err != nil || stored.Link.Chain == h.ID, err
}
