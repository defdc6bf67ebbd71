package snapshot

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// LoggedStep is the longest range whose records one step of a search holds, in bytes.
const LoggedStep = 64 << 20

// readBlocks reads and describes a set of blocks, as the checksum mode has it.
func (l *Logged) readBlocks(into chain.Blocks, set grid.Ranges, uncached bool) error {
	d := l.Disk
	if err := d.Fault.Hit(faultpoint.DiskRead, l.Name); err != nil {
		return l.ReadFailed(into.Off, int64(len(into.Data)), err)
	}
	err := l.History.Borrow(func(b chain.Base) error {
		if i := BaseImage(b); i != nil && uncached && !d.Direct {
			if f, err := d.OpenFile(i.Name, datafile.FileName, vfs.ReadOnly|d.Uncached); err == nil {
				defer f.Close()
				b = Base{i, f}
			}
		}
		return l.Layer.Read(b, into, set)
	})
	if err != nil {
		return l.ErrorAt("read", into.Off, int64(len(into.Data)), err)
	}
	for off := range set.Blocks {
		switch _, found := into.At(off); {
		case !l.Verifies.Load() && found.Condition == block.Unreadable:
			*found = block.Inspected{Condition: block.Unreadable}
		case !l.Verifies.Load():
			*found = block.Inspected{Condition: block.Unchecked, Sum: found.Sum}
		case found.Condition == block.Corrupt:
			l.History.histories.checksums.NoteCorrupt(off, *found)
		}
	}
	l.noteBadInBase(into, set)
	return nil
}

// Read reads and verifies a checked range.
func (l *Logged) Read(p []byte, off int64) error {
	for r := range grid.WholeBlocks(off, int64(len(p))).Split(block.MaxFill) {
		if err := l.readPart(p[max(0, r.Off-off):], max(off, r.Off), r); err != nil {
			return err
		}
	}
	return nil
}

// readPart reads the blocks r, and copies their bytes from off on.
func (l *Logged) readPart(p []byte, off int64, r grid.Range) error {
	b, free := chain.NewBlocks(r)
	defer free()
	if err := l.readBlocks(b, grid.Ranges{r}, false); err != nil {
		return err
	}
	for n, found := range b.Found {
		if !found.Condition.Readable() {
			return l.ErrorAt("read", r.Off, r.Len(), sums.BlockError(l.Disk, r.Off+int64(n)*grid.Grain, found.Condition))
		}
	}
	copy(p, b.Data[off-r.Off:])
	return nil
}

// Fetch describes and copies the blocks of a checked inspection; see Image.Fetch.
func (l *Logged) Fetch(q block.Inspection, found []block.Inspected, data []byte) error {
	b, free := chain.NewBlocks(grid.WholeBlocks(q.Offset, q.Length))
	defer free()
	clear(found)
	b.Found = found
	set := grid.RangesOf(q.Blocks(), q.Offset)
	if err := l.readBlocks(b, set, q.Uncached); err != nil {
		return err
	}
	hash := volume.Summer{Seed: q.Seed}
	for off := range set.Blocks {
		content, found := b.At(off)
		if !grid.AllZeros(content) {
			found.Hash = max(1, hash.Sum(content))
		}
		if data != nil {
			copy(data[off-q.Offset:], content)
		}
	}
	return nil
}

// readBlock reads one block, whatever its checksum says. ErrCorrupt: it cannot be read.
func (l *Logged) readBlock(p []byte, off int64) error {
	b := chain.Blocks{Off: off, Data: p, Found: make([]block.Inspected, 1)}
	if err := l.readBlocks(b, grid.Ranges{b.Range()}, false); err != nil || b.Found[0].Condition != block.Unreadable {
		return err
	}
	return sums.BlockError(l.Disk, off, block.Unreadable)
}

// Holes returns the parts of a set that are known to be zeros.
func (l *Logged) Holes(set ...grid.Range) (holes grid.Ranges, err error) {
	if len(set) == 0 {
		return nil, nil
	}
	err = l.History.Borrow(func(b chain.Base) (err error) {
		holes, err = l.Layer.Holes(b, set)
		return err
	})
	return holes, err
}

// IsHole reports whether a checked range is known to be zeros.
func (l *Logged) IsHole(off, length int64) (bool, error) {
	for r := range grid.WholeBlocks(off, length).Split(LoggedStep) {
		if holes, err := l.Holes(r); err != nil || len(holes) != 1 || holes[0] != r {
			return false, err
		}
	}
	return true, nil
}

// Status appends descriptors of a checked range; see Image.Status.
func (l *Logged) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	length, limit = min(length, LoggedStep), len(dst)+limit
	holes, err := l.Holes(grid.WholeBlocks(off, length))
	if err != nil {
		return dst, l.ErrorAt("status", off, length, err)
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

// Zeros is holes, plus the blocks of zeros that the snapshot reads from a preallocated base.
func (l *Logged) Zeros(set grid.Ranges) (grid.Ranges, error) {
	holes, err := l.Holes(set...)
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
func (l *Logged) intactZeros(r grid.Range) (zeros grid.Ranges) {
	blocks, free := chain.NewBlocks(r)
	defer free()
	set := grid.Ranges{r}
	if l.History.Borrow(func(b chain.Base) error { return l.Layer.Read(b, blocks, set) }) != nil {
		return nil
	}
	l.NoteBad(blocks, set)
	for off := range set.Blocks {
		if content, found := blocks.At(off); sums.MayBeHole(found.Condition) && grid.AllZeros(content) {
			zeros.Add(grid.WholeBlocks(off, grid.Grain))
		}
	}
	return zeros
}

// likelyZeros returns the blocks of a set for which a preallocated base has the trusted checksum 0.
func (l *Logged) likelyZeros(set grid.Ranges) (likely grid.Ranges, err error) {
	if len(set) == 0 {
		return nil, nil
	}
	err = l.History.Borrow(func(b chain.Base) (err error) {
		from := BaseImage(b)
		for n := 0; from != nil && from.Preallocated.Load() && err == nil && n < len(set); n++ {
			err = from.Sums.Entries(set[n].Off, set[n].End, false, func(at int64, e sums.Entry) {
				if e == (sums.Entry{}) {
					likely.Add(grid.WholeBlocks(at, grid.Grain))
				}
			})
		}
		return err
	})
	return likely, err
}

// Digest hashes a checked range; see Image.Digest.
func (l *Logged) Digest(seed uint64, off, length int64, sums []uint64) error {
	return l.DigestWith(l, l.Disk.LoggedDigests, seed, off, length, sums)
}

// NextDigestPart implements volume.DigestReader.
func (l *Logged) NextDigestPart(off, end int64) (next int64, hole bool, err error) {
	next = min(end, off+device.BounceSize)
	hole, err = l.IsHole(off, next-off)
	return next, hole, err
}
