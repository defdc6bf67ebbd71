package image

import (
	"bytes"
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// sameChain reports whether an image is another layer of the snapshot's chain.
func (l *logged) sameChain(other *Image) bool {
	return other.logged != nil && other.logged.history == l.history
}

// diff is Image.Diff for another layer of the chain, or for nil.
func (l *logged) diff(old *Image, m *block.ChangeMap, r grid.Range) error {
	changed := grid.Ranges{r}
	var errChanged, errOld error
	if old != nil {
		changed, errChanged = l.differences(old.logged, r)
		old.markAbsent(m, r)
	}
	zeros, err := l.zeros(changed)
	if mark(m, changed.Without(zeros), block.Changed); old != nil {
		var before grid.Ranges
		before, errOld = old.logged.holes(zeros...)
		mark(m, zeros.Without(before), block.ChangedToZero)
	}
	l.image.markAbsent(m, r)
	return errors.Join(errChanged, err, errOld)
}

// differences returns the parts of a range in which two layers may differ.
func (l *logged) differences(old *logged, r grid.Range) (grid.Ranges, error) {
	changed, err := l.layer.Differences(old.layer, r)
	if err != nil || len(changed) == 0 {
		return nil, err
	}
	var undone grid.Ranges
	err = l.history.borrow(func(b chain.Base) (err error) {
		undone, err = l.layer.Undone(b, old.layer, changed)
		return err
	})
	return changed.Without(undone), err
}

// markUnequal compares at most block.MaxFill bytes with a snapshot of another chain, by content.
func (l *logged) markUnequal(old *logged, m *block.ChangeMap, r grid.Range) error {
	now, before := make([]byte, r.Len()), make([]byte, r.Len())
	err := errors.Join(l.read(now, r.Off), old.read(before, r.Off))
	if err != nil && !errors.Is(err, block.ErrCorrupt) {
		return err
	}
	if err != nil || !bytes.Equal(now, before) {
		m.Mark(r.Off, r.Len(), block.Changed)
	}
	return nil
}

// survey is Image.survey. A block in a log shares its address with no plain image.
func (l *logged) survey(blocks []storedBlock, r grid.Range) error {
	return l.history.borrow(func(b chain.Base) error {
		return l.layer.View(grid.Ranges{r}, func(pieces []chain.Piece) (err error) {
			var inBase []storedBlock
			for _, p := range pieces {
				if b, ok := b.(base); ok && inBase == nil && p.Kind == chain.Inherited {
					if inBase, err = b.image.survey(r.Off, r.Len()); err != nil {
						return err
					}
				}
				for n := (p.Off - r.Off) / grid.Grain; n < (p.End-r.Off)/grid.Grain; n++ {
					switch blocks[n] = (storedBlock{address: vfs.AddressUnknown}); {
					case !l.image.index.present(l.image.index.geometry.Extent(r.Off + n*grid.Grain)):
					case p.Kind == chain.Inherited && inBase != nil:
						blocks[n] = inBase[n]
					case p.Kind == chain.Zeros:
						blocks[n].address = vfs.AddressZeros
					case p.Kind == chain.Stored:
						blocks[n] = storedBlock{address: vfs.AddressPrivate, sum: p.Found().Sum, summed: true, inLog: true}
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
		r := grid.Range{Off: off, End: end}
		if i.markAbsent(m, r); i.logged == nil {
			m.Mark(off, end-off, block.Changed)
			return nil
		}
		return i.logged.history.borrow(func(b chain.Base) error {
			inLogs, inBase, err := i.logged.layer.Own(r)
			if live, ok := b.(base); ok && !live.image.retired() {
				inBase = inBase.Within(live.image.index.absentIn(r))
			}
			holes, errHoles := i.logged.layer.Holes(b, inBase)
			mark(m, inLogs.Union(inBase.Without(holes)), block.Changed)
			return errors.Join(err, errHoles)
		})
	})
}

func (i *Image) markAbsent(m *block.ChangeMap, r grid.Range) {
	mark(m, i.index.absentIn(r), block.AssumeChanged)
}

func mark(m *block.ChangeMap, set grid.Ranges, c block.Change) {
	for _, r := range set {
		m.Mark(r.Off, r.Len(), c)
	}
}
