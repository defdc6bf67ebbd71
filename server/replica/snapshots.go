package replica

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// SuggestLineage supplies the lineage that a remote primary knows, for the same reason as
// SuggestRelatives. Call it before Seal.
func (c *Copy) SuggestLineage(l block.Lineage) { c.lineage = l }

// create creates an empty image: a logged one for a snapshot.
func (c *Copy) create(size int64) (*image.Image, error) {
	desc := c.desc
	desc.Size = size
	for _, l := range []block.Lineage{c.store.cfg.Lineage(desc.ID), c.lineage} {
		if !l.Source.IsZero() {
			return c.disk.CreateSnapshotImage(desc, l.Source, l.Older)
		}
	}
	return c.disk.CreateImage(desc)
}
