package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file deletes chains that have no valid manifest; see "Deletions" in SNAPSHOTS.md.

// purgeDamagedChains deletes those that a purge of a volume proves to be obsolete. The volume's
// quarantined images are part of that proof, so they must stay until it has succeeded.
func (s *histories) purgeDamagedChains(id block.VolumeID) error {
	for _, h := range s.all() {
		if !errors.Is(h.open(), block.ErrCorrupt) {
			continue
		}
		obsolete, err := h.obsoleteWith(id)
		if obsolete {
			if err = h.removeFiles(); err == nil {
				s.remove(h)
			}
		}
		if err != nil {
			return fmt.Errorf("purge %s/%s on disk %s: %w", snapshotsDir, h.id, s.disk.name, err)
		}
	}
	return nil
}

// obsoleteWith reports whether a damaged chain may be deleted by a purge of a volume.
func (h *history) obsoleteWith(purged block.VolumeID) (bool, error) {
	if proven, err := h.wasGivenUp(purged); !proven {
		return false, err
	}
	for _, id := range h.images.listImages() {
		if uses, err := h.mayServe(h.disk.volumes, id.String()); err != nil || uses {
			return false, unlessMissing(err)
		}
	}
	return true, nil
}

// wasGivenUp reports whether the purged volume is a quarantined snapshot of the chain. For its source,
// any such snapshot counts, and so does a chain that has no manifest file, as after a crash.
func (h *history) wasGivenUp(purged block.VolumeID) (bool, error) {
	prefix := purged.String()
	if purged == h.id.source {
		if committed, err := h.hasManifestFile(); !committed {
			return err == nil, err
		}
		prefix = ""
	}
	names, err := h.disk.quarantined(prefix)
	for _, name := range names {
		used, failure := h.mayServe(h.disk.quarantine, name)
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

func (h *history) hasManifestFile() (bool, error) {
	dir, err := h.openDir()
	if err != nil {
		return false, unlessMissing(err)
	}
	defer dir.Close()
	return chain.HasManifestFile(dir)
}

// mayServe reports whether the image in a directory may be a snapshot of the chain. That includes
// any logged snapshot whose header is damaged or unreadable. It returns ErrNotFound if the directory
// or its index is missing.
func (h *history) mayServe(parent vfs.Dir, name string) (bool, error) {
	dir, err := parent.OpenDir(name)
	if err != nil {
		return false, err
	}
	defer dir.Close()
	if _, err := dir.Stat(imageFile); !errors.Is(err, block.ErrNotFound) {
		return false, err
	}
	stored, err := readNewestHeader(dir)
	if errors.Is(err, block.ErrCorrupt) && !errors.Is(err, block.ErrNotFound) {
		return true, nil
	}
	return err != nil || stored.link.chain == h.id, err
}
