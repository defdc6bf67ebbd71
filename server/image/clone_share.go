package image

import (
	"bytes"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// earlierClones is how many relatives a clone compares before it copies.
const earlierClones = 4

// donorsFor returns the volumes that may have the blocks which a clone would copy from logs, the most
// likely first. That is the last clone, which the caller's metadata may not list yet.
func (i *Image) donorsFor(spec block.Cut) (ids []block.VolumeID) {
	if i.logged == nil || !i.disk.reflink {
		return nil
	}
	i.clonesMu.Lock()
	for _, c := range i.clones {
		if errors.Is(c.outcome(), errWhole) && !slices.Contains(spec.Relatives, c.Volume) {
			ids = append(ids, c.Volume)
		}
	}
	i.clonesMu.Unlock()
	// The base has overwritten those blocks.
	return slices.DeleteFunc(append(ids, spec.Relatives...), func(id block.VolumeID) bool { return id == i.logged.history.id.source })
}

// shareWithClones reflinks the blocks of a set that other clones have, and returns the rest.
func (a *assembly) shareWithClones(set grid.Ranges) (grid.Ranges, error) {
	if len(set) == 0 {
		return nil, nil
	}
	d, c, span := a.source.disk, a.clone, a.blocks.Range()
	want := content{disk: d, off: span.Off, wanted: func(at int64, p []byte) bool { return bytes.Equal(p, a.blocks.Data[at:at+grid.Grain]) }}
	var missing block.BlockSet
	for off := range set.Blocks {
		missing.Add(off - span.Off)
	}
	var waited time.Duration
	for _, r := range d.relativesHere(c.chooseDonors(d)) {
		if missing.Empty() || waited >= relativesWait {
			break
		}
		for _, from := range awaitDonors(&waited, func() []donor { list, _ := d.openDonor(r.id.String(), span); return list }) {
			equal := want.in(from, missing, nil)
			err := want.reflink(c.img, from, equal)
			if _ = from.Close(); err != nil {
				return nil, err
			}
			if !equal.Empty() { // the donor may have changed since the comparison
				missing = missing.Without(want.in(c.img, equal, nil))
				r.holder.noteReflinkIn(span)
			}
		}
	}
	return grid.RangesOf(missing, span.Off), nil
}

// chooseDonors returns the first of a clone's donors that are thin, plain images. A preallocated one would
// have to copy the shared blocks back. Called with c.turn held.
func (c *clone) chooseDonors(d *Disk) []block.VolumeID {
	for ; len(c.donors) > 0 && len(c.chosen) < earlierClones; c.donors = c.donors[1:] {
		_ = d.inDir(c.donors[0].String(), func(dir vfs.Dir) error {
			_, err := dir.Stat(imageFile)
			if desc, _ := readDescription(dir); err == nil && !desc.preallocated() {
				c.chosen = append(c.chosen, c.donors[0])
			}
			return err
		})
	}
	return c.chosen
}
