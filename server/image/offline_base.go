package image

import (
	"cmp"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
)

// offlineBase implements the reads of chain.Base, with whatever is left of an image.
type offlineBase struct {
	chain.NoBase
	image *OfflineImage
	raw   bool // head.idx is unusable, so all of head.img counts, without checksums
	later bool // blocks may have changed without a record, so their checksums prove nothing
}

// open leaves a usable base even if it returns an error.
func (b *offlineBase) open(d *OfflineDisk, id index.ChainID) error {
	dir, err := d.openDir(device.VolumesDir, snapshot.RetiredPrefix+id.String())
	if errors.Is(err, block.ErrNotFound) {
		dir, err = d.imageDir(id.Source)
	}
	if err != nil {
		return err
	}
	defer dir.Close()
	i := b.image
	if err = i.openIndex(dir, id.Source); err != nil {
		b.raw, i.Size = true, block.MaxVolumeSize
	} else if i.index.Header().Link != (index.Link{Chain: id}) {
		b.later, err = true, errors.New("it was replaced, so later writes to it may show")
	}
	return cmp.Or(err, i.openData(dir))
}

// held returns the first part of a range within one extent, as far as the image has it.
func (b offlineBase) held(r grid.Range) grid.Range {
	i := b.image
	if i.img == nil {
		return grid.Range{}
	}
	if !b.raw {
		if s := i.index.Record(i.layout.Extent(r.Off)); s.Flags&(index.Present|index.Kept) == 0 {
			return grid.Range{}
		}
	}
	return r.Clip(grid.Range{End: i.dataEnd})
}

func (b offlineBase) Read(parts []chain.Blocks) error {
	for _, part := range parts {
		part.Clear(block.Unreadable)
		for r := range part.Range().Split(b.image.layout.ExtentSize) {
			if r = b.held(r); r.Len() > 0 {
				b.read(part.Part(r))
			}
		}
	}
	return nil
}

func (b offlineBase) read(part chain.Blocks) {
	if b.raw {
		b.image.readUnchecked(part)
	} else {
		b.image.ReadBlocks(part.Data, part.Off, part.Found)
	}
	if b.later {
		for n, found := range part.Found {
			part.Found[n] = block.Inspected{Condition: max(found.Condition, block.Uncovered), Sum: found.Sum}
		}
	}
}

// Probe reports a hole only if it covers the range's whole part of an extent.
func (b offlineBase) Probe(r grid.Range) (chain.Kind, int64, error) {
	i := b.image
	r = r.Clip(i.index.RangeOf(i.layout.Extent(r.Off)))
	if b.held(r) == r && i.lacksData(r.Off, r.Len()) && (b.raw || i.expectsZeros(r.Off, r.Len())) {
		return chain.Zeros, r.End, nil
	}
	return chain.Inherited, r.End, nil
}
