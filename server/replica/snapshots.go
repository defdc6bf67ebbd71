package replica

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// SuggestLineage supplies the lineage that a remote primary knows, for the same reason as
// SuggestRelatives. Call it before Seal.
func (rep *Replica) SuggestLineage(l block.Lineage) { rep.lineage = l }

// create creates an empty image: a logged one for a snapshot.
func (rep *Replica) create(size int64) (*image.Image, error) {
	desc := rep.desc
	desc.Size = size
	for _, l := range []block.Lineage{rep.store.cfg.Lineage(desc.ID), rep.lineage} {
		if !l.Source.IsZero() {
			return rep.disk.CreateSnapshotImage(desc, l.Source, l.Older)
		}
	}
	return rep.disk.CreateImage(desc)
}
