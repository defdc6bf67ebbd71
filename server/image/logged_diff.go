package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/vfs"
)

// sameChain reports whether an image is another layer of the snapshot's chain.
func (l *logged) sameChain(other *Image) bool {
	return other.logged != nil && other.logged.history == l.history
}

// diff is Image.Diff for another layer of the chain, or for nil.
func (l *logged) diff(old *Image, m *block.ChangeMap, r chain.Range) error {
	changed := chain.Ranges{r}
	var errChanged, errOld error
	if old != nil {
		changed, errChanged = l.layer.Differences(old.logged.layer, r)
		old.markAbsent(m, r)
	}
	zeros, err := l.holes(changed...)
	if mark(m, changed.Without(zeros), block.Changed); old != nil {
		var before chain.Ranges
		before, errOld = old.logged.holes(zeros...)
		mark(m, zeros.Without(before), block.ChangedToZero)
	}
	l.image.markAbsent(m, r)
	return errors.Join(errChanged, err, errOld)
}

// survey is Image.survey. A block in a log shares its address with no plain image.
func (l *logged) survey(blocks []storedBlock, r chain.Range) error {
	return l.history.borrow(func(b chain.Base) error {
		return l.layer.View(chain.Ranges{r}, func(pieces []chain.Piece) (err error) {
			var inBase []storedBlock
			for _, p := range pieces {
				if b, ok := b.(base); ok && inBase == nil && p.Kind == chain.Inherited {
					if inBase, err = b.image.survey(r.Off, r.Len()); err != nil {
						return err
					}
				}
				for n := (p.Off - r.Off) / grain; n < (p.End-r.Off)/grain; n++ {
					switch blocks[n] = (storedBlock{address: vfs.AddressUnknown}); {
					case !l.image.index.present(l.image.index.geometry.Extent(r.Off + n*grain)):
					case p.Kind == chain.Inherited && inBase != nil:
						blocks[n] = inBase[n]
					case p.Kind == chain.Zeros:
						blocks[n].address = vfs.AddressZeros
					case p.Kind == chain.Stored:
						blocks[n].address = vfs.AddressPrivate
					}
				}
			}
			return nil
		})
	})
}

// MarkOwn marks the blocks of m that a scrub of the image must read, given that the source and its newer
// snapshots are scrubbed too. For a plain image, those are all blocks. It reads no data.
func (i *Image) MarkOwn(m *block.ChangeMap) error {
	return i.operation("find the own blocks of volume "+i.name, func() error {
		off, end := m.Bounds()
		r := chain.Range{Off: off, End: end}
		if i.markAbsent(m, r); i.logged == nil {
			m.Mark(off, end-off, block.Changed)
			return nil
		}
		return i.logged.history.borrow(func(b chain.Base) error {
			inLogs, inBase, err := i.logged.layer.Own(r)
			if live, ok := b.(base); ok && !live.image.retired() {
				inBase = inBase.Within(live.image.absentIn(r))
			}
			holes, errHoles := i.logged.layer.Holes(b, inBase)
			mark(m, inLogs.Union(inBase.Without(holes)), block.Changed)
			return errors.Join(err, errHoles)
		})
	})
}

// absentIn returns the parts of a range whose extents are not present.
func (i *Image) absentIn(r chain.Range) (set chain.Ranges) {
	for part := range r.Split(i.index.geometry.ExtentSize) {
		if !i.index.present(i.index.geometry.Extent(part.Off)) {
			set.Add(part)
		}
	}
	return set
}

func (i *Image) markAbsent(m *block.ChangeMap, r chain.Range) {
	mark(m, i.absentIn(r), block.AssumeChanged)
}

func mark(m *block.ChangeMap, set chain.Ranges, c block.Change) {
	for _, r := range set {
		m.Mark(r.Off, r.Len(), c)
	}
}
