package replica

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// Fill gives a range of a replica that is not in sync its content, sharing blocks with the volume's
// relatives on this disk; see image.Image.Fill.
func (rep *Replica) Fill(f *block.Fill) (written block.BlockSet, err error) {
	err = rep.use(f.Generation, func(img *image.Image) error {
		written, err = img.Fill(f, rep.relatives())
		return rep.noteSpace(err)
	})
	return written, err
}

// Offer is a Fill by checksums alone; see image.Image.Offer.
func (rep *Replica) Offer(f *block.Fill, seed uint64, sums []uint64) (missing block.BlockSet, err error) {
	err = rep.use(f.Generation, func(img *image.Image) error {
		missing, err = img.Offer(f, seed, sums, rep.relatives())
		return rep.noteSpace(err)
	})
	return missing, err
}

// IsHole reports whether a range has no allocated data. It returns the same errors as Read.
func (rep *Replica) IsHole(g block.Generation, off, length int64) (hole bool, err error) {
	err = rep.use(g, func(img *image.Image) error {
		hole, err = img.IsHole(off, length)
		return rep.rangeError(err)
	})
	return hole, err
}

// SuggestRelatives supplies the relatives that a remote primary knows of. A server that has just
// returned may resync snapshots before its own metadata lists them.
func (rep *Replica) SuggestRelatives(ids []block.VolumeID) { rep.suggested.Store(&ids) }

func (rep *Replica) relatives() []block.VolumeID {
	known := rep.store.cfg.Relatives(rep.desc.ID)
	suggested := rep.suggested.Load()
	if suggested == nil {
		return known
	}
	listed := make(map[block.VolumeID]bool, len(known))
	for _, id := range known {
		listed[id] = true
	}
	var unknown []block.VolumeID
	for _, id := range *suggested {
		if !listed[id] {
			unknown = append(unknown, id)
		}
	}
	return append(unknown, known...)
}
