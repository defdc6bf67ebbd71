package image

import (
	"bytes"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// loggedStep is the longest range whose records one step of a search holds, in bytes.
const loggedStep = 64 << 20

// readBlocks reads and describes a set of blocks, as the checksum mode has it.
func (l *logged) readBlocks(into chain.Blocks, set grid.Ranges, uncached bool) error {
	d := l.disk
	if err := d.fault.Hit(faultpoint.DiskRead, l.name); err != nil {
		return l.readFailed(into.Off, int64(len(into.Data)), err)
	}
	err := l.history.borrow(func(b chain.Base) error {
		if i := baseImage(b); i != nil && uncached && !d.direct {
			if f, err := d.openFile(i.name, imageFile, vfs.ReadOnly|d.uncached); err == nil {
				defer f.Close()
				b = base{i, f}
			}
		}
		return l.layer.Read(b, into, set)
	})
	if err != nil {
		return l.errorAt("read", into.Off, int64(len(into.Data)), err)
	}
	for off := range set.Blocks {
		switch _, found := into.At(off); {
		case !l.verifies.Load() && found.Condition == block.Unreadable:
			*found = block.Inspected{Condition: block.Unreadable}
		case !l.verifies.Load():
			*found = block.Inspected{Condition: block.Unchecked, Sum: found.Sum}
		case found.Condition == block.Corrupt:
			l.history.histories.checksums.noteCorrupt(off, *found)
		}
	}
	l.noteBadInBase(into, set)
	return nil
}

// read reads and verifies a checked range.
func (l *logged) read(p []byte, off int64) error {
	for r := range grid.WholeBlocks(off, int64(len(p))).Split(block.MaxFill) {
		if err := l.readPart(p[max(0, r.Off-off):], max(off, r.Off), r); err != nil {
			return err
		}
	}
	return nil
}

// readPart reads the blocks r, and copies their bytes from off on.
func (l *logged) readPart(p []byte, off int64, r grid.Range) error {
	b, free := chain.NewBlocks(r)
	defer free()
	if err := l.readBlocks(b, grid.Ranges{r}, false); err != nil {
		return err
	}
	for n, found := range b.Found {
		if !found.Condition.Readable() {
			return l.errorAt("read", r.Off, r.Len(), blockError(l.disk, r.Off+int64(n)*grid.Grain, found.Condition))
		}
	}
	copy(p, b.Data[off-r.Off:])
	return nil
}

// fetch describes and copies the blocks of a checked inspection; see Image.Fetch.
func (l *logged) fetch(q block.Inspection, found []block.Inspected, data []byte) error {
	b, free := chain.NewBlocks(grid.WholeBlocks(q.Offset, q.Length))
	defer free()
	clear(found)
	b.Found = found
	set := grid.RangesOf(q.Blocks(), q.Offset)
	if err := l.readBlocks(b, set, q.Uncached); err != nil {
		return err
	}
	hash, zeros := summer{seed: q.Seed}, l.disk.buffers.zeros()[:grid.Grain]
	for off := range set.Blocks {
		content, found := b.At(off)
		if !bytes.Equal(content, zeros) {
			found.Hash = max(1, hash.sum(content))
		}
		if data != nil {
			copy(data[off-q.Offset:], content)
		}
	}
	return nil
}

// readBlock reads one block, whatever its checksum says. ErrCorrupt: it cannot be read.
func (l *logged) readBlock(p []byte, off int64) error {
	b := chain.Blocks{Off: off, Data: p, Found: make([]block.Inspected, 1)}
	if err := l.readBlocks(b, grid.Ranges{b.Range()}, false); err != nil || b.Found[0].Condition != block.Unreadable {
		return err
	}
	return blockError(l.disk, off, block.Unreadable)
}

// holes returns the parts of a set that are known to be zeros.
func (l *logged) holes(set ...grid.Range) (holes grid.Ranges, err error) {
	if len(set) == 0 {
		return nil, nil
	}
	err = l.history.borrow(func(b chain.Base) (err error) {
		holes, err = l.layer.Holes(b, set)
		return err
	})
	return holes, err
}

// isHole reports whether a checked range is known to be zeros.
func (l *logged) isHole(off, length int64) (bool, error) {
	for r := range grid.WholeBlocks(off, length).Split(loggedStep) {
		if holes, err := l.holes(r); err != nil || len(holes) != 1 || holes[0] != r {
			return false, err
		}
	}
	return true, nil
}

// status appends descriptors of a checked range; see Image.Status.
func (l *logged) status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	length, limit = min(length, loggedStep), len(dst)+limit
	holes, err := l.holes(grid.WholeBlocks(off, length))
	if err != nil {
		return dst, l.errorAt("status", off, length, err)
	}
	end := off + length
	add := func(next int64, hole bool) {
		if next = min(next, end); next > off && len(dst) < limit {
			dst, off = append(dst, block.Status{Length: next - off, Hole: hole, Zero: hole}), next
		}
	}
	for _, r := range holes {
		add(r.Off, false)
		add(r.End, true)
	}
	add(end, false)
	return dst, nil
}

// zeros is holes, plus the blocks of zeros that the snapshot reads from a preallocated base.
func (l *logged) zeros(set grid.Ranges) (grid.Ranges, error) {
	holes, err := l.holes(set...)
	if err != nil {
		return nil, err
	}
	likely, err := l.likelyZeros(set.Without(holes))
	if err != nil || len(likely) == 0 {
		return holes, err
	}
	for _, r := range likely {
		for part := range r.Split(block.MaxFill) {
			holes = holes.Union(l.intactZeros(part))
		}
	}
	return holes, nil
}

// intactZeros reads a range, and returns its undamaged blocks of zeros. It ignores the checksum
// mode, which only a seal sets. A block that cannot be read counts as data.
func (l *logged) intactZeros(r grid.Range) (zeros grid.Ranges) {
	blocks, free := chain.NewBlocks(r)
	defer free()
	set := grid.Ranges{r}
	if l.history.borrow(func(b chain.Base) error { return l.layer.Read(b, blocks, set) }) != nil {
		return nil
	}
	l.noteBad(blocks, set)
	for off := range set.Blocks {
		if content, found := blocks.At(off); mayBeHole(found.Condition) && grid.AllZeros(content) {
			zeros.Add(grid.WholeBlocks(off, grid.Grain))
		}
	}
	return zeros
}

// likelyZeros returns the blocks of a set for which a preallocated base has the trusted checksum 0.
func (l *logged) likelyZeros(set grid.Ranges) (likely grid.Ranges, err error) {
	if len(set) == 0 {
		return nil, nil
	}
	err = l.history.borrow(func(b chain.Base) (err error) {
		from := baseImage(b)
		for n := 0; from != nil && from.preallocated.Load() && err == nil && n < len(set); n++ {
			err = from.sums.each(set[n].Off, set[n].End, false, func(p *cachedPage) error {
				p.entries(set[n].Off, set[n].End, func(at int64, e entry) {
					if e == (entry{}) {
						likely.Add(grid.WholeBlocks(at, grid.Grain))
					}
				})
				return nil
			})
		}
		return err
	})
	return likely, err
}

// digest hashes a checked range; see Image.Digest.
func (l *logged) digest(seed uint64, off, length int64, sums []uint64) error {
	return l.digestWith(l, l.disk.loggedDigests, seed, off, length, sums)
}

// nextDigestPart implements digestReader.
func (l *logged) nextDigestPart(off, end int64) (next int64, hole bool, err error) {
	next = min(end, off+bounceSize)
	hole, err = l.isHole(off, next-off)
	return next, hole, err
}
