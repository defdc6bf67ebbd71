package replica

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// SnapshotRegistry tells a Store how to store snapshots. Its answers may lag behind the metadata
// service, and its methods must not block.
type SnapshotRegistry interface {
	// LogsSnapshots reports whether new images of snapshots are logged; see image/SNAPSHOTS.md.
	LogsSnapshots() bool
	// Lineage returns zero unless the volume is known to be a snapshot.
	Lineage(block.VolumeID) block.Lineage
}

func (s *Store) logsSnapshots() bool {
	return s.cfg.Snapshots != nil && s.cfg.Snapshots.LogsSnapshots()
}

// SuggestLineage supplies the lineage that a remote primary knows, for the same reason as
// SuggestRelatives. Call it before Seal.
func (c *Copy) SuggestLineage(l block.Lineage) { c.lineage = l }

// create creates an empty image: a logged one for a snapshot, if the store logs them.
func (c *Copy) create(size int64) (*image.Image, error) {
	desc := c.desc
	desc.Size = size
	if c.store.logsSnapshots() {
		for _, l := range []block.Lineage{c.store.cfg.Snapshots.Lineage(desc.ID), c.lineage} {
			if !l.Source.IsZero() {
				return c.disk.CreateSnapshotImage(desc, l.Source, l.Older)
			}
		}
	}
	return c.disk.CreateImage(desc)
}
