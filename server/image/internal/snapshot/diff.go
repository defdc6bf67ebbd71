package snapshot

import (
	"bytes"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Peer is the content of another image on the same disk.
type Peer interface {
	// LayerIn returns the image as a layer of a chain, or nil if it has no place there.
	LayerIn(h *History) *Logged
	// Survey describes the blocks of a checked range without reading them.
	Survey(off, length int64) ([]plain.StoredBlock, error)
	// Read reads and verifies a checked range.
	Read(p []byte, off int64) error
}

// Diff marks the blocks of a range that may differ from those of old; nil stands for zeros.
func (i *SourceImage) Diff(old Peer, m *block.ChangeMap, r grid.Range) error {
	return diffAddresses(i, old, m, r.Off, r.Len())
}

// Diff marks the blocks of a range that may differ from those of old; nil stands for zeros.
func (l *Logged) Diff(old Peer, m *block.ChangeMap, r grid.Range) error {
	if old == nil {
		return l.diffLayers(nil, m, r)
	}
	if sibling := old.LayerIn(l.History); sibling != nil {
		return l.diffLayers(sibling, m, r)
	}
	return diffAddresses(l, old, m, r.Off, r.Len())
}

// Zeros proves no block to be zeros, because no backup reads such an image by its change record.
func (i *SourceImage) Zeros(grid.Ranges) (grid.Ranges, error) { return nil, nil }

// diffAddresses compares two images by the places of their blocks on the device.
func diffAddresses(image, base Peer, m *block.ChangeMap, off, length int64) error {
	old, errOld := surveyOrZeros(base, off, length)
	now, errNow := image.Survey(off, length)
	// A block that the base has given up meanwhile may have been reused by the image.
	again, errAgain := surveyOrZeros(base, off, length)
	if err := errors.Join(errOld, errNow, errAgain); err != nil {
		return err
	}
	var likely grid.Ranges
	for n := range now {
		if old[n] != again[n] {
			old[n].Address = vfs.AddressUnknown
		}
		if c := now[n].ChangeFrom(old[n]); c == block.Changed && now[n].Resembles(old[n]) {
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

func surveyOrZeros(image Peer, off, length int64) ([]plain.StoredBlock, error) {
	if image != nil {
		return image.Survey(off, length)
	}
	blocks := make([]plain.StoredBlock, length/grid.Grain)
	for n := range blocks {
		blocks[n].Address = vfs.AddressZeros
	}
	return blocks, nil
}

// diffLayers is Diff for another layer of the chain, or for nil.
func (l *Logged) diffLayers(old *Logged, m *block.ChangeMap, r grid.Range) error {
	changed := grid.Ranges{r}
	var errChanged, errOld error
	if old != nil {
		changed, errChanged = l.differences(old, r)
		old.MarkAbsent(m, r)
	}
	zeros, err := l.Zeros(changed)
	if volume.Mark(m, changed.Without(zeros), block.Changed); old != nil {
		var before grid.Ranges
		before, errOld = old.Holes(zeros...)
		volume.Mark(m, zeros.Without(before), block.ChangedToZero)
	}
	l.MarkAbsent(m, r)
	return errors.Join(errChanged, err, errOld)
}

// differences returns the parts of a range in which two layers may differ.
func (l *Logged) differences(old *Logged, r grid.Range) (grid.Ranges, error) {
	changed, err := l.Layer.Differences(old.Layer, r)
	if err != nil || len(changed) == 0 {
		return nil, err
	}
	var undone grid.Ranges
	err = l.History.Borrow(func(b chain.Base) (err error) {
		undone, err = l.Layer.Undone(b, old.Layer, changed)
		return err
	})
	return changed.Without(undone), err
}

// markUnequal compares at most block.MaxFill bytes of two snapshots in different chains, by
// content.
func markUnequal(image, old Peer, m *block.ChangeMap, r grid.Range) error {
	now, before := make([]byte, r.Len()), make([]byte, r.Len())
	err := errors.Join(image.Read(now, r.Off), old.Read(before, r.Off))
	if err != nil && !errors.Is(err, block.ErrCorrupt) {
		return err
	}
	if err != nil || !bytes.Equal(now, before) {
		m.Mark(r.Off, r.Len(), block.Changed)
	}
	return nil
}

// Survey describes the blocks of a range. A block in a log shares its address with no plain image.
func (l *Logged) Survey(off, length int64) ([]plain.StoredBlock, error) {
	blocks := make([]plain.StoredBlock, length/grid.Grain)
	err := l.surveyInto(blocks, grid.WholeBlocks(off, length))
	for n := range blocks {
		blocks[n].Frozen = true
	}
	return blocks, err
}

func (l *Logged) surveyInto(blocks []plain.StoredBlock, r grid.Range) error {
	return l.History.Borrow(func(b chain.Base) error {
		return l.Layer.View(grid.Ranges{r}, func(pieces []chain.Piece) (err error) {
			var inBase []plain.StoredBlock
			for _, p := range pieces {
				if i := BaseImage(b); i != nil && inBase == nil && p.Kind == chain.Inherited {
					if inBase, err = i.Survey(r.Off, r.Len()); err != nil {
						return err
					}
				}
				for n := (p.Off - r.Off) / grid.Grain; n < (p.End-r.Off)/grid.Grain; n++ {
					switch blocks[n] = (plain.StoredBlock{Address: vfs.AddressUnknown}); {
					case !l.Index.Present(l.Index.ExtentAt(r.Off + n*grid.Grain)):
					case p.Kind == chain.Inherited && inBase != nil:
						blocks[n] = inBase[n]
					case p.Kind == chain.Zeros:
						blocks[n].Address = vfs.AddressZeros
					case p.Kind == chain.Stored:
						blocks[n] = plain.StoredBlock{Address: vfs.AddressPrivate, Sum: p.Found().Sum, Summed: true, InLog: true}
					}
				}
			}
			return nil
		})
	})
}

// MarkOwn marks all of a range, because no other image's scrub reads it.
func (i *SourceImage) MarkOwn(m *block.ChangeMap, r grid.Range) error {
	m.Mark(r.Off, r.Len(), block.Changed)
	return nil
}

// MarkOwn marks the blocks of a range that the scrubs of the source and the newer snapshots do not
// read.
func (l *Logged) MarkOwn(m *block.ChangeMap, r grid.Range) error {
	return l.History.Borrow(func(b chain.Base) error {
		inLogs, inBase, err := l.Layer.Own(r)
		if live := BaseImage(b); live != nil && !live.Retired() {
			inBase = inBase.Within(live.Index.AbsentIn(r))
		}
		holes, errHoles := l.Layer.Holes(b, inBase)
		volume.Mark(m, inLogs.Union(inBase.Without(holes)), block.Changed)
		return errors.Join(err, errHoles)
	})
}
