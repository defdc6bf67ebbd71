package image

import (
	"bytes"
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// peer is the content of another image on the same disk.
type peer interface {
	// layerIn returns the image as a layer of a chain, or nil if it has no place there.
	layerIn(h *history) *logged
	// survey describes the blocks of a checked range without reading them.
	survey(off, length int64) ([]storedBlock, error)
	// read reads and verifies a checked range.
	read(p []byte, off int64) error
}

// diff marks the blocks of a range that may differ from those of old; nil stands for zeros.
func (i *sourceImage) diff(old peer, m *block.ChangeMap, r grid.Range) error {
	return diffAddresses(i, old, m, r.Off, r.Len())
}

// diff marks the blocks of a range that may differ from those of old; nil stands for zeros.
func (l *logged) diff(old peer, m *block.ChangeMap, r grid.Range) error {
	if old == nil {
		return l.diffLayers(nil, m, r)
	}
	if sibling := old.layerIn(l.history); sibling != nil {
		return l.diffLayers(sibling, m, r)
	}
	return diffAddresses(l, old, m, r.Off, r.Len())
}

// diffAddresses compares two images by the places of their blocks on the device.
func diffAddresses(image, base peer, m *block.ChangeMap, off, length int64) error {
	old, errOld := surveyOrZeros(base, off, length)
	now, errNow := image.survey(off, length)
	// A block that the base has given up meanwhile may have been reused by the image.
	again, errAgain := surveyOrZeros(base, off, length)
	if err := errors.Join(errOld, errNow, errAgain); err != nil {
		return err
	}
	var likely grid.Ranges
	for n := range now {
		if old[n] != again[n] {
			old[n].address = vfs.AddressUnknown
		}
		if c := now[n].changeFrom(old[n]); c == block.Changed && now[n].resembles(old[n]) {
			likely.Add(grid.WholeBlocks(off+int64(n)*grid.Grain, grid.Grain))
		} else if c != block.Unchanged {
			m.Mark(off+int64(n)*grid.Grain, grid.Grain, c)
		}
	}
	for _, r := range likely {
		for part := range r.Split(block.MaxFill) {
			if err := markUnequal(image, base, m, part); err != nil {
				return err
			}
		}
	}
	return nil
}

func surveyOrZeros(image peer, off, length int64) ([]storedBlock, error) {
	if image != nil {
		return image.survey(off, length)
	}
	blocks := make([]storedBlock, length/grid.Grain)
	for n := range blocks {
		blocks[n].address = vfs.AddressZeros
	}
	return blocks, nil
}

// diffLayers is diff for another layer of the chain, or for nil.
func (l *logged) diffLayers(old *logged, m *block.ChangeMap, r grid.Range) error {
	changed := grid.Ranges{r}
	var errChanged, errOld error
	if old != nil {
		changed, errChanged = l.differences(old, r)
		old.markAbsent(m, r)
	}
	zeros, err := l.zeros(changed)
	if mark(m, changed.Without(zeros), block.Changed); old != nil {
		var before grid.Ranges
		before, errOld = old.holes(zeros...)
		mark(m, zeros.Without(before), block.ChangedToZero)
	}
	l.markAbsent(m, r)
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

// markUnequal compares at most block.MaxFill bytes of two snapshots in different chains, by content.
func markUnequal(image, old peer, m *block.ChangeMap, r grid.Range) error {
	now, before := make([]byte, r.Len()), make([]byte, r.Len())
	err := errors.Join(image.read(now, r.Off), old.read(before, r.Off))
	if err != nil && !errors.Is(err, block.ErrCorrupt) {
		return err
	}
	if err != nil || !bytes.Equal(now, before) {
		m.Mark(r.Off, r.Len(), block.Changed)
	}
	return nil
}

// survey describes the blocks of a range. A block in a log shares its address with no plain image.
func (l *logged) survey(off, length int64) ([]storedBlock, error) {
	blocks := make([]storedBlock, length/grid.Grain)
	err := l.surveyInto(blocks, grid.WholeBlocks(off, length))
	for n := range blocks {
		blocks[n].frozen = true
	}
	return blocks, err
}

func (l *logged) surveyInto(blocks []storedBlock, r grid.Range) error {
	return l.history.borrow(func(b chain.Base) error {
		return l.layer.View(grid.Ranges{r}, func(pieces []chain.Piece) (err error) {
			var inBase []storedBlock
			for _, p := range pieces {
				if i := baseImage(b); i != nil && inBase == nil && p.Kind == chain.Inherited {
					if inBase, err = i.survey(r.Off, r.Len()); err != nil {
						return err
					}
				}
				for n := (p.Off - r.Off) / grid.Grain; n < (p.End-r.Off)/grid.Grain; n++ {
					switch blocks[n] = (storedBlock{address: vfs.AddressUnknown}); {
					case !l.index.present(l.index.geometry.Extent(r.Off + n*grid.Grain)):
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

// markOwn marks all of a range, because no other image's scrub reads it.
func (i *sourceImage) markOwn(m *block.ChangeMap, r grid.Range) error {
	m.Mark(r.Off, r.Len(), block.Changed)
	return nil
}

// markOwn marks the blocks of a range that the scrubs of the source and the newer snapshots do not read.
func (l *logged) markOwn(m *block.ChangeMap, r grid.Range) error {
	return l.history.borrow(func(b chain.Base) error {
		inLogs, inBase, err := l.layer.Own(r)
		if live := baseImage(b); live != nil && !live.retired() {
			inBase = inBase.Within(live.index.absentIn(r))
		}
		holes, errHoles := l.layer.Holes(b, inBase)
		mark(m, inLogs.Union(inBase.Without(holes)), block.Changed)
		return errors.Join(err, errHoles)
	})
}
