package copying

import (
	"bytes"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// earlierClones is how many relatives a clone compares before it copies.
const earlierClones = 4

// shareWithClones reflinks the blocks of a set that other clones have, and returns the rest.
func (a *assembly) shareWithClones(set grid.Ranges) (grid.Ranges, error) {
	if len(set) == 0 {
		return nil, nil
	}
	d, c, span := a.clone.disk, a.clone, a.blocks.Range()
	want := wantedContent{disk: d, off: span.Off, wanted: func(at int64, p []byte) bool { return bytes.Equal(p, a.blocks.Data[at:at+grid.Grain]) }}
	var missing block.BlockSet
	for off := range set.Blocks {
		missing.Add(off - span.Off)
	}
	var waited time.Duration
	for _, r := range c.from.shared.relativesHere(c.from.Images, c.chooseDonors()) {
		if missing.Empty() || waited >= relativesWait {
			break
		}
		for _, from := range awaitDonors(&waited, func() []donor { list, _ := openDonor(d, r.id.String(), span); return list }) {
			equal := want.in(from, missing, nil)
			err := want.reflink(c.img, from, equal)
			if _ = from.Close(); err != nil {
				return nil, err
			}
			if !equal.Empty() { // the donor may have changed since the comparison
				missing = missing.Without(want.in(c.img, equal, nil))
				r.entry.NoteReflinkIn(span)
			}
		}
	}
	return grid.RangesOf(missing, span.Off), nil
}

// chooseDonors returns the first of a clone's donors that are thin, plain images. A preallocated
// one would have to copy the shared blocks back. Called with c.turn held.
func (c *clone) chooseDonors() []block.VolumeID {
	for ; len(c.donors) > 0 && len(c.chosen) < earlierClones; c.donors = c.donors[1:] {
		_ = c.disk.InDir(c.donors[0].String(), func(dir vfs.Dir) error {
			_, err := dir.Stat(datafile.FileName)
			if desc, _ := volume.ReadDescription(dir); err == nil && !desc.Preallocated() {
				c.chosen = append(c.chosen, c.donors[0])
			}
			return err
		})
	}
	return c.chosen
}
