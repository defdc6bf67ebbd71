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
	if err := l.index.admit(&a); err != nil {
		return err
	}
	defer l.index.finish(&a)
	if err := l.disk.fault.Hit(faultpoint.DiskWrite, l.name); err != nil {
		return l.disk.failUnlessFull(err)
	}
	return change()
}

// write executes a write and settles its credit, but only if it may wait for all.
func (l *logged) write(w *block.IO, mode wait) (done bool, err error) {
	return l.writeWith(w, func() error {
		if mode != waitForAll {
			return errMustWait
		}
		if err := l.checkWrite(w); err != nil {
			return err
		}
		return l.repair(w)
	})
}

// repair commits at once, because a completed write must outlive the process.
func (l *logged) repair(w *block.IO) error {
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

// fill executes a fill, or an offer unless write is set. wanted recognises the content of a block, by its
// position in the range. It returns the blocks that it had to write, or that are missing.
func (l *logged) fill(f *block.Fill, write bool, wanted func(at int64, p []byte) bool) (missing block.BlockSet, err error) {
	if err := l.index.markBacklog(f.Offset, f.Length); err != nil {
		return missing, err
	}
	set := grid.RangesOf(f.Blocks(), f.Offset)
	err = l.asWrite(access{off: f.Offset, length: f.Length, seq: f.Sequence}, func() (err error) {
		if !write {
			return l.edit(func(b chain.Base) (err error) {
				set, err = l.layer.Offer(b, set, func(off int64, p []byte) bool { return wanted(off-f.Offset, p) })
				return err
			})
		}
		b, free := chain.NewBlocks(grid.WholeBlocks(f.Offset, f.Length))
		defer free()
		if f.Data == nil {
			clear(b.Data)
		} else {
			b.Data = f.Data
		}
		set, err = l.store(b, set)
		return err
	})
	for off := range set.Blocks {
		missing.Add(off - f.Offset)
	}
	return missing, err
}

// resolve carries out checked verdicts.
func (l *logged) resolve(verdicts []block.Verdict) error {
	return l.resolveWith(verdicts, l.verifies.Load(), l.readBlock, l.judge)
}

func (l *logged) judge(verdicts []block.Verdict, _ bool) error {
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

// adopt takes the blocks that are unchanged in m from another layer of the chain; see Image.Adopt.
func (l *logged) adopt(other peer, m *block.ChangeMap, seq block.Sequence) error {
	from := other.layerIn(l.history)
	if from == nil || from == l {
		return errOtherChain(l.disk)
	}
	off, end := m.Bounds()
	if err := l.checkRange("fill", off, end-off); err != nil {
		return err
	}
	return l.asWrite(access{off: off, length: end - off, seq: seq}, func() error {
		return from.operation("read", func() error { return l.adoptUnchanged(from, m) })
	})
}

// adopt returns ErrUnsupported, because only layers adopt blocks.
func (i *sourceImage) adopt(peer, *block.ChangeMap, block.Sequence) error {
	return errOtherChain(i.disk)
}

func errOtherChain(d *device) error {
	return fmt.Errorf("%w: they are not in one chain of disk %s", block.ErrUnsupported, d.name)
}

func (l *logged) adoptUnchanged(from *logged, m *block.ChangeMap) error {
	off, end := m.Bounds()
	whole, began := grid.Range{Off: off, End: end}, time.Now()
	from.markAbsent(m, whole)
	defer from.markAbsent(m, whole) // an extent that leaves meanwhile reads as zeros
	m.Mark(from.Size(), end-from.Size(), block.AssumeChanged)
	var changed grid.Ranges
	for r := range m.Ranges() {
		changed.Add(grid.WholeBlocks(r.Offset, r.Length))
	}
	for r := range whole.Split(l.index.geometry.ExtentSize) {
		err := l.edit(func(b chain.Base) error {
			if i := baseImage(b); i != nil { // other edits load these pages by reading the blocks
				if err := i.sums.touchUncertain(i.index.geometry.Extent(r.Off)); err != nil {
					return err
				}
			}
			missing, err := l.layer.Adopt(b, from.layer, grid.Ranges{r}.Without(changed))
			mark(m, missing, block.AssumeChanged)
			return err
		})
		if err != nil {
			return err
		}
		l.disk.queue.advanced(began)
	}
	return nil
}
