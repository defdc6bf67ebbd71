package image

import (
	"bytes"
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// earlierClones is how many relatives with data a clone compares in one range, before it copies.
const earlierClones = 4

// donorsFor returns the volumes that may have the blocks which a clone would copy from logs, the most
// likely first. That is the last clone, which the caller's metadata may not list yet.
func (i *Image) donorsFor(spec block.Cut) (ids []block.VolumeID) {
	if i.logged == nil || !i.disk.reflink {
		return nil
	}
	i.index.mu.Lock()
	for _, c := range i.clones {
		if errors.Is(c.over, errWhole) && !slices.Contains(spec.Relatives, c.Volume) {
			ids = append(ids, c.Volume)
		}
	}
	i.index.mu.Unlock()
	// The base has overwritten those blocks.
	return slices.DeleteFunc(append(ids, spec.Relatives...), func(id block.VolumeID) bool { return id == i.logged.history.id.source })
}

// shareWithClones reflinks the blocks of a set that other clones have, and returns the rest.
func (a *assembly) shareWithClones(set chain.Ranges) (chain.Ranges, error) {
	d, c, span := a.source.disk, a.clone, a.blocks.Range()
	want := content{disk: d, off: span.Off, wanted: func(at int64, p []byte) bool { return bytes.Equal(p, a.blocks.Data[at:at+grain]) }}
	var missing block.BlockSet
	for off := range set.Blocks {
		missing.Add(off - span.Off)
	}
	compared := 0
	for _, r := range d.relativesHere(c.donors) {
		if missing.Empty() || compared == earlierClones {
			break
		}
		donors, err := d.openDonor(r.id.String(), span)
		// A logged snapshot has no such file. A preallocated image would have to copy the blocks back.
		if img := r.holder.img.Load(); errors.Is(err, block.ErrNotFound) || img != nil && img.preallocated.Load() {
			c.donors = slices.DeleteFunc(c.donors, func(id block.VolumeID) bool { return id == r.id })
		} else if len(donors) > 0 {
			compared++
			equal := want.in(donors[0], missing, nil)
			if err := want.reflink(c.img, donors[0], equal); err != nil {
				closeDonors(donors)
				return nil, err
			}
			if !equal.Empty() { // the donor may have changed since the comparison
				missing = missing.Without(want.in(c.img, equal, nil))
				r.holder.noteReflinkIn(span)
			}
		}
		closeDonors(donors)
	}
	return rangesOf(missing, span.Off), nil
}
