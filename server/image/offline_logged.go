package image

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/vfs"
)

type offlineChain struct {
	*chain.Chain
	changed int64 // as OfflineImage.Changed
}

func (d *OfflineDisk) chainConfig(id index.ChainID) chain.Config {
	return chain.Config{
		OpenDir: func() (vfs.Dir, error) { return d.openDir(snapshot.SnapshotsDir, id.String()) },
		Device:  offlineDevice{}, LogFlags: vfs.ReadOnly, ExtentSize: d.Geometry.ExtentSize,
		Cache: d.cache, Log: slog.New(slog.DiscardHandler),
	}
}

func (d *OfflineDisk) openChain(id index.ChainID) (c offlineChain, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if c, ok := d.chains[id]; ok {
		return c, nil
	}
	if c.changed, err = d.lastChange(id); err != nil {
		return c, err
	}
	if c.Chain, err = chain.Open(d.chainConfig(id)); err == nil {
		d.chains[id] = c
	}
	return c, err
}

// lastChange covers a chain's files, and its directory, which shows that one was removed.
func (d *OfflineDisk) lastChange(id index.ChainID) (int64, error) {
	all, err := d.dir.OpenDir(snapshot.SnapshotsDir)
	if err != nil {
		return 0, err
	}
	defer all.Close()
	dir, err := all.OpenDir(id.String())
	if err != nil {
		return 0, err
	}
	defer dir.Close()
	last, errDir := all.Stat(id.String())
	files, err := dir.ReadDir()
	for _, f := range files {
		info, _ := dir.Stat(f.Name) // a damaged file costs only its own blocks
		last.Changed = max(last.Changed, info.Changed)
	}
	return last.Changed, errors.Join(errDir, err)
}

// offlineDevice implements chain.Device. It syncs nothing, and takes every read error for local
// damage.
type offlineDevice struct{}

func (offlineDevice) Sync(func() error) error     { return nil }
func (offlineDevice) WriteFailed(err error) error { return err }
func (offlineDevice) ReadFailed(error) error      { return nil }
func (offlineDevice) Room(int64) error            { return block.ErrNoSpace }
func (offlineDevice) Free() int64                 { return 0 }
func (offlineDevice) Available() int64            { return 0 }
func (offlineDevice) Advanced(time.Time)          {}

// offlineLogged is the content of a logged snapshot on an OfflineDisk.
type offlineLogged struct {
	layer *chain.Layer
	base  offlineBase
}

// openLogged finds a snapshot's layer and base. Where a server would refuse, it sets Doubt instead.
func (d *OfflineDisk) openLogged(i *OfflineImage) error {
	id, place := i.index.Header().Volume, i.index.Header().Link
	c, errChain := d.openChain(place.Chain)
	l := &offlineLogged{base: offlineBase{image: d.newImage()}}
	errBase := l.base.open(d, place.Chain)
	i.content, i.dataEnd, i.Changed = l, i.Size, max(i.Changed, c.changed, l.base.image.Changed)
	if errChain == nil && !c.UsesBase() {
		errBase = nil
	}
	for _, err := range []error{errChain, errBase} {
		if errors.Is(err, block.ErrFormat) {
			return err
		}
	}
	if errBase != nil {
		i.Doubt = fmt.Sprintf("the image of volume %s, which holds its unchanged blocks, is missing or damaged (%v)", place.Chain.Source, errBase)
	}
	if errChain == nil {
		errChain = l.findLayer(c.Chain, chain.Number(place.Layer), id)
	}
	if errChain == nil && l.layer.Revision() < i.index.Header().Pairing.Revision {
		errChain = index.ErrOlderChain
	}
	if errChain == nil && errBase == nil && c.UsesBase() {
		errChain = l.base.image.index.CheckPairing(c.Progress(), c.BaseRevision())
	}
	if errChain != nil {
		i.Doubt = fmt.Sprintf("%s/%s is damaged, so later writes to the source may show (%v)", snapshot.SnapshotsDir, place.Chain, errChain)
		l.base.later = true
	}
	if l.layer == nil { // only the base is left
		l.layer = chain.New(d.chainConfig(place.Chain)).Append(id, nil)
	}
	return nil
}

// findLayer sets the layer even if it is broken.
func (l *offlineLogged) findLayer(c *chain.Chain, number chain.Number, id block.VolumeID) error {
	layers := c.Layers()
	n := slices.IndexFunc(layers, func(l *chain.Layer) bool { return l.Number == number && l.Volume == id })
	if n < 0 {
		return fmt.Errorf("layer %d is missing", number)
	}
	if l.layer = layers[n]; l.layer.Broken {
		return errors.New("a journal is incomplete")
	}
	return c.Recover(l.base)
}

func (l *offlineLogged) read(b chain.Blocks) {
	if l.layer.Read(l.base, b, grid.Ranges{b.Range()}) != nil {
		b.Clear(block.Unreadable)
	}
}

func (l *offlineLogged) isHole(whole grid.Range) bool {
	for r := range whole.Split(snapshot.LoggedStep) {
		if holes, err := l.layer.Holes(l.base, grid.Ranges{r}); err != nil || !slices.Equal(holes, grid.Ranges{r}) {
			return false
		}
	}
	return true
}

func (l *offlineLogged) close() { l.base.image.Close() }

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
