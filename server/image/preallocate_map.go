package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// spaceMap lists the blocks of a range that a write cannot simply overwrite.
type spaceMap struct {
	grid.Range
	holes, unwritten, shared grid.Ranges
	fragments                int
}

func (m spaceMap) progress() Preallocation {
	reserved := m.Len() - m.holes.Size() - m.shared.Size()
	return Preallocation{Reserved: reserved, Ready: reserved - m.unwritten.Size()}
}

// mapSpace reads the extent map of a range of whole blocks.
func (i *Image) mapSpace(r grid.Range) (spaceMap, error) {
	m := spaceMap{Range: r}
	var allocated grid.Ranges
	for off := r.Off; off < r.End; {
		list, err := i.nextFragments(off, r.End)
		if err != nil {
			return m, err
		}
		if len(list) == 0 {
			break
		}
		m.fragments += len(list)
		for _, f := range list {
			blocks := grid.Range{Off: grid.Up(f.Offset), End: grid.Up(f.End)}
			if allocated.Add(blocks); f.Shared {
				m.shared.Add(blocks)
			} else if f.Unwritten {
				m.unwritten.Add(blocks)
			}
			off = blocks.End
		}
	}
	m.holes = grid.Ranges{r}.Without(allocated)
	return m, nil
}

// nextFragments is firstFragments, even on a file system without extent maps.
func (i *Image) nextFragments(off, end int64) ([]vfs.Fragment, error) {
	list, err := firstFragments(i.img, off, end)
	if !errors.Is(err, block.ErrUnsupported) {
		return list, err
	}
	from, to, err := i.nextData(off, end)
	if err != nil || from == to {
		return nil, err
	}
	return []vfs.Fragment{{Offset: from, End: to}}, nil
}
