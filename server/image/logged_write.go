package image

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// asWrite runs a change that counts as one write for dirty bits, pending clones and syncs.
func (l *logged) asWrite(a access, change func() error) error {
	i := l.image
	if err := i.index.admit(&a); err != nil {
		return err
	}
	defer i.index.finish(&a)
	if err := i.disk.fault.Hit(faultpoint.DiskWrite, i.name); err != nil {
		return i.disk.failUnlessFull(err)
	}
	return change()
}

// write executes a repair. It commits at once, because a completed write must outlive the process.
func (l *logged) write(w *block.IO) error {
	return l.asWrite(writeOf(w), func() error {
		for r := range grid.WholeBlocks(w.Offset, w.Length).Split(block.MaxFill) {
			if err := l.writePart(w, r); err != nil {
				return err
			}
		}
		return l.commit()
	})
}

func (l *logged) writePart(w *block.IO, r grid.Range) error {
	b, free := chain.NewBlocks(r)
	defer free()
	part := r.Clip(grid.Range{Off: w.Offset, End: w.Offset + w.Length})
	for _, edge := range []int64{part.Off, part.End} {
		if edge%grid.Grain == 0 {
			continue
		}
		if err := l.read(b.Part(grid.WholeBlocks(edge, 1)).Data, grid.Down(edge)); err != nil {
			return err
		}
	}
	if changed := b.Data[part.Off-r.Off : part.End-r.Off]; w.Op == block.OpWrite {
		copy(changed, w.Data[part.Off-w.Offset:])
	} else {
		clear(changed)
	}
	_, err := l.store(b, grid.Ranges{r})
	return err
}

// store writes a set of good blocks, and returns those that took space.
func (l *logged) store(b chain.Blocks, set grid.Ranges) (stored grid.Ranges, err error) {
	for off := range set.Blocks {
		content, found := b.At(off)
		*found = block.Inspected{Sum: blockSum(content)}
	}
	err = l.edit(func(base chain.Base) (err error) {
		stored, err = l.layer.Write(base, b, set)
		return err
	})
	return stored, err
}

// fill executes a fill or an offer.
func (l *logged) fill(s *filling) error {
	if err := l.image.index.markBacklog(s.Offset, s.Length); err != nil {
		return err
	}
	set := grid.RangesOf(s.Blocks(), s.Offset)
	err := l.asWrite(writeOf(s.request(0, s.Length)), func() (err error) {
		if !s.write {
			return l.edit(func(b chain.Base) (err error) {
				set, err = l.layer.Offer(b, set, func(off int64, p []byte) bool { return s.wanted(off-s.Offset, p) })
				return err
			})
		}
		b, free := chain.NewBlocks(grid.WholeBlocks(s.Offset, s.Length))
		defer free()
		if s.Data == nil {
			clear(b.Data)
		} else {
			b.Data = s.Data
		}
		set, err = l.store(b, set)
		return err
	})
	for off := range set.Blocks {
		s.missing.Add(off - s.Offset)
	}
	return err
}

func (l *logged) resolve(verdicts []block.Verdict) error {
	off, end := verdicts[0].Offset, verdicts[len(verdicts)-1].Offset+grid.Grain
	return l.asWrite(access{off: off, length: end - off, amends: true}, func() error {
		return l.edit(func(b chain.Base) error {
			if err := l.layer.Resolve(b, verdicts); err != nil {
				return err
			}
			return l.history.chain.Commit(b)
		})
	})
}

// Adopt is a Fill with the content of another snapshot on this disk, for the blocks that are unchanged
// in m. It marks those that it could not take as AssumeChanged. It reads no data if the other snapshot
// is the next newer one, and so does not notice its damage. ErrUnsupported: the two are not logged
// snapshots of one chain.
func (i *Image) Adopt(from *Image, m *block.ChangeMap, seq block.Sequence) error {
	return i.operation(fmt.Sprintf("fill volume %s from volume %s", i.name, from.name), func() error {
		if i.logged == nil || from == i || !i.logged.sameChain(from) {
			return fmt.Errorf("%w: they are not in one chain of disk %s", block.ErrUnsupported, i.disk.name)
		}
		off, end := m.Bounds()
		if err := i.checkRange("fill", off, end-off); err != nil {
			return err
		}
		return i.logged.asWrite(access{off: off, length: end - off, seq: seq}, func() error {
			return from.operation("read", func() error { return i.logged.adopt(from, m) })
		})
	})
}

func (l *logged) adopt(from *Image, m *block.ChangeMap) error {
	off, end := m.Bounds()
	whole, began := grid.Range{Off: off, End: end}, time.Now()
	from.markAbsent(m, whole)
	defer from.markAbsent(m, whole) // an extent that leaves meanwhile reads as zeros
	m.Mark(from.Size(), end-from.Size(), block.AssumeChanged)
	var changed grid.Ranges
	for r := range m.Ranges() {
		changed.Add(grid.WholeBlocks(r.Offset, r.Length))
	}
	for r := range whole.Split(l.image.index.geometry.ExtentSize) {
		err := l.edit(func(b chain.Base) error {
			if b, ok := b.(base); ok { // other edits load these pages by reading the blocks
				if err := b.image.sums.touchUncertain(b.image.index.geometry.Extent(r.Off)); err != nil {
					return err
				}
			}
			missing, err := l.layer.Adopt(b, from.logged.layer, grid.Ranges{r}.Without(changed))
			mark(m, missing, block.AssumeChanged)
			return err
		})
		if err != nil {
			return err
		}
		l.image.disk.queue.advanced(began)
	}
	return nil
}
