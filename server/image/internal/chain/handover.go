package chain

import (
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// MaxHandOver is the longest range of a HandOver, in bytes.
const MaxHandOver = 32 << 20

// batchReflinks is how many reflinks other saves may have to wait for.
const batchReflinks = 64

// Donor is a Base whose blocks a log can share.
type Donor interface {
	Base
	// File returns the data, at the volume's offsets.
	File() vfs.File
	// KeepsZeros reports whether blocks of zeros should keep their space in the base.
	KeepsZeros() bool
}

// HandOver saves the long or shared needed parts of a range that the base is about to free, by
// reflinks. A Save must follow for the rest, and for what the file system refuses.
func (c *Chain) HandOver(base Donor, r Range) (err error) {
	for began := time.Now(); err == nil && r.Len() > 0 && !c.Saved(r); c.dir.Device.Advanced(began) {
		r.Off, err = c.handOverBatch(base, r)
	}
	return err
}

// handOverBatch returns how far it has come.
func (c *Chain) handOverBatch(base Donor, r Range) (end int64, err error) {
	defer c.takeTurn()()
	b := batch{chain: c, base: base, buffer: batchBuffers.Get().(*Blocks)}
	defer batchBuffers.Put(b.buffer)
	c.mu.Lock()
	b.layers, b.bitmaps = c.layers, c.bitmaps
	c.mu.Unlock()
	for r.Len() > 0 && b.steps < batchReflinks && b.used < batchBytes {
		if r.Off, err = b.reflinkFirst(base, r); err != nil {
			return 0, err
		}
	}
	if len(b.records) == 0 {
		return r.Off, nil
	}
	if err := b.prepareJournal(); err != nil {
		return 0, err
	}
	return r.Off, b.commit()
}

// reflinkFirst adds the first needed blocks of a range to the batch, or skips them. It returns their end.
func (b *batch) reflinkFirst(base Donor, r Range) (end int64, err error) {
	needed, err := b.bitmapAt(r.Off)
	if err != nil {
		return 0, err
	}
	part := needed.first(r.Clip(b.chain.extentAt(r.Off)).Clip(Range{Off: 0, End: r.Off + block.MaxFill}))
	if part.Len() <= 0 {
		return part.End, nil
	}
	shared, err := SharedIn(base.File(), part)
	// A copy of a shared block would free nothing.
	worthwhile := func(r Range) bool { return r.Len() >= MinShared || len(shared.Overlapping(r)) > 0 }
	if err != nil || !worthwhile(part) {
		return part.End, err
	}
	b.steps++
	var kind Kind
	if kind, part.End, err = base.Probe(part); err != nil || kind != Inherited || !worthwhile(part) {
		return part.End, err
	}
	blocks := packed(*b.buffer)(part)
	trusted, err := base.Trust(blocks)
	if err == nil && !trusted {
		b.used += part.Len()
		err = base.Read([]Blocks{blocks})
	}
	if err != nil || slices.ContainsFunc(blocks.Found, func(f block.Inspected) bool { return f.Condition.Bad() }) {
		return part.End, err
	}
	var data Ranges
	for n, found := range blocks.Found {
		if found.Sum != 0 || !base.KeepsZeros() {
			data.Add(blockAt(part.Off + int64(n)*BlockSize))
		}
	}
	for _, group := range data {
		if !worthwhile(group) {
			continue
		}
		if err := b.reflink(base, blocks.Part(group)); errors.Is(err, block.ErrIO) {
			return 0, b.chain.dir.Device.WriteFailed(err)
		} else if err != nil {
			return r.End, nil //nolint:nilerr // the Save copies the rest
		}
	}
	b.steps += max(0, len(data)-1)
	return part.End, nil
}

// reflink appends described blocks of the base to the target's log.
func (b *batch) reflink(base Donor, blocks Blocks) error {
	slot, err := b.layers.target().log.appendShared(base.File(), blocks.Range())
	if err != nil {
		return err
	}
	for n, found := range blocks.Found {
		at := int64(n) * BlockSize
		b.records = append(b.records, entry{Range: blockAt(blocks.Off + at), Kind: Stored, condition: found.Condition, sum: found.Sum, slot: slot + at})
	}
	return nil
}

// appendShared is append for a range of another file.
func (g *log) appendShared(src vfs.File, r Range) (off int64, err error) {
	if g.file == nil {
		if g.file, err = g.dir.open(g.name, g.dir.LogFlags|vfs.Create); err != nil {
			return 0, err
		}
	}
	g.unsynced = true
	if err := g.file.File.CloneRange(src, r.Off, g.end, r.Len()); err != nil {
		return 0, err
	}
	off, g.end = g.end, g.end+r.Len()
	g.written = max(g.written, g.end)
	return off, nil
}
