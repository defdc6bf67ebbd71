package snapshot

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// asWrite runs a change that counts as one write for dirty bits, pending clones and syncs.
func (l *Logged) asWrite(a index.Access, change func() error) error {
	if err := l.Index.Admit(&a); err != nil {
		return err
	}
	defer l.Index.Finish(&a)
	if err := l.Fault(faultpoint.DiskWrite); err != nil {
		return l.Disk.FailUnlessFull(err)
	}
	return change()
}

// Execute implements Image.Execute. It accepts only WaitForAll, because any lookup in the chain may
// wait.
func (l *Logged) Execute(t block.Transfer) (accepted bool, err error) {
	switch w := t.IO; {
	case t.Wait != block.WaitForAll:
		return false, nil
	case w.Op == block.OpRead:
		return true, l.ReadWith(w.Data, w.Offset, l.Read)
	default:
		return l.WriteWith(w, func() error { return l.repair(w) })
	}
}

// repair commits at once, because a completed write must outlive the process.
func (l *Logged) repair(w *block.IO) error {
	if err := l.CheckWrite(w); err != nil {
		return err
	}
	return l.asWrite(index.WriteOf(w), func() error {
		for r := range grid.WholeBlocks(w.Offset, w.Length).Split(block.MaxFill) {
			if err := l.writePart(w, r); err != nil {
				return err
			}
		}
		return l.Commit()
	})
}

func (l *Logged) writePart(w *block.IO, r grid.Range) error {
	b, free := chain.NewBlocks(r)
	defer free()
	part := r.Clip(grid.Range{Off: w.Offset, End: w.Offset + w.Length})
	for _, edge := range []int64{part.Off, part.End} {
		if edge%grid.Grain == 0 {
			continue
		}
		if err := l.Read(b.Part(grid.WholeBlocks(edge, 1)).Data, grid.Down(edge)); err != nil {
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
func (l *Logged) store(b chain.Blocks, set grid.Ranges) (stored grid.Ranges, err error) {
	for off := range set.Blocks {
		content, found := b.At(off)
		*found = block.Inspected{Sum: sums.BlockSum(content)}
	}
	err = l.Edit(func(base chain.Base) (err error) {
		stored, err = l.Layer.Write(base, b, set)
		return err
	})
	return stored, err
}

// Fill executes a fill, or an offer unless write is set. wanted recognises the content of a block,
// by its position in the range. It returns the blocks that it had to write, or that are missing.
func (l *Logged) Fill(f *block.Fill, write bool, wanted func(at int64, p []byte) bool) (missing block.BlockSet, err error) {
	if err := l.DirtyBits.MarkBacklog(f.Offset, f.Length); err != nil {
		return missing, err
	}
	set := grid.RangesOf(f.Blocks(), f.Offset)
	err = l.asWrite(index.Access{Off: f.Offset, Length: f.Length, Seq: f.Sequence}, func() (err error) {
		if !write {
			return l.Edit(func(b chain.Base) (err error) {
				set, err = l.Layer.Offer(b, set, func(off int64, p []byte) bool { return wanted(off-f.Offset, p) })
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

// Resolve carries out checked verdicts.
func (l *Logged) Resolve(verdicts []block.Verdict) error {
	return l.ResolveWith(verdicts, l.Verifies.Load(), l.readBlock, l.judge)
}

func (l *Logged) judge(verdicts []block.Verdict, _ bool) error {
	off, end := verdicts[0].Offset, verdicts[len(verdicts)-1].Offset+grid.Grain
	return l.asWrite(index.Access{Off: off, Length: end - off, Amends: true}, func() error {
		return l.Edit(func(b chain.Base) error {
			if err := l.Layer.Resolve(b, verdicts); err != nil {
				return err
			}
			return l.History.Chain.Commit(b)
		})
	})
}

// Adopt takes the blocks that are unchanged in m from another layer of the chain; see Image.Adopt.
func (l *Logged) Adopt(other Peer, m *block.ChangeMap, seq block.Sequence) error {
	from := other.LayerIn(l.History)
	if from == nil || from == l {
		return errOtherChain(l.Disk)
	}
	off, end := m.Bounds()
	if err := l.CheckRange("fill", off, end-off); err != nil {
		return err
	}
	return l.asWrite(index.Access{Off: off, Length: end - off, Seq: seq}, func() error {
		return from.Operation("read", func() error { return l.adoptUnchanged(from, m) })
	})
}

// Adopt returns ErrUnsupported, because only layers adopt blocks.
func (i *SourceImage) Adopt(Peer, *block.ChangeMap, block.Sequence) error {
	return errOtherChain(i.Disk)
}

func errOtherChain(d *device.Device) error {
	return fmt.Errorf("%w: they are not in one chain of disk %s", block.ErrUnsupported, d.Name)
}

func (l *Logged) adoptUnchanged(from *Logged, m *block.ChangeMap) error {
	off, end := m.Bounds()
	whole, began := grid.Range{Off: off, End: end}, time.Now()
	from.MarkAbsent(m, whole)
	defer from.MarkAbsent(m, whole) // an extent that leaves meanwhile reads as zeros
	m.Mark(from.Size(), end-from.Size(), block.AssumeChanged)
	var changed grid.Ranges
	for r := range m.Ranges() {
		changed.Add(grid.WholeBlocks(r.Offset, r.Length))
	}
	for r := range whole.Split(l.Index.Geometry.ExtentSize) {
		err := l.Edit(func(b chain.Base) error {
			if i := BaseImage(b); i != nil { // other edits load these pages by reading the blocks
				if err := i.Sums.TouchUncertain(i.Index.ExtentAt(r.Off)); err != nil {
					return err
				}
			}
			missing, err := l.Layer.Adopt(b, from.Layer, grid.Ranges{r}.Without(changed))
			volume.Mark(m, missing, block.AssumeChanged)
			return err
		})
		if err != nil {
			return err
		}
		l.Disk.Advanced(began)
	}
	return nil
}
