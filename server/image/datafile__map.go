package image

import (
	"errors"
	"fmt"
	"io"
	"math"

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

// mapSpace reads the extent map of a range of whole blocks.
func (f *dataFile) mapSpace(r grid.Range) (spaceMap, error) {
	m := spaceMap{Range: r}
	var allocated grid.Ranges
	for off := r.Off; off < r.End; {
		list, err := f.nextFragments(off, r.End)
		if err != nil {
			return m, err
		}
		if len(list) == 0 {
			break
		}
		m.fragments += len(list)
		for _, part := range list {
			blocks := grid.Range{Off: grid.Up(part.Offset), End: grid.Up(part.End)}
			if allocated.Add(blocks); part.Shared {
				m.shared.Add(blocks)
			} else if part.Unwritten {
				m.unwritten.Add(blocks)
			}
			off = blocks.End
		}
	}
	m.holes = grid.Ranges{r}.Without(allocated)
	return m, nil
}

// nextFragments is firstFragments, even on a file system without extent maps.
func (f *dataFile) nextFragments(off, end int64) ([]vfs.Fragment, error) {
	list, err := firstFragments(f.img, off, end)
	if !errors.Is(err, block.ErrUnsupported) {
		return list, err
	}
	from, to, err := f.nextData(off, end)
	if err != nil || from == to {
		return nil, err
	}
	return []vfs.Fragment{{Offset: from, End: to}}, nil
}

// dataEnd returns how far the data at off reaches within one step.
func (f *dataFile) dataEnd(off, end int64) (int64, error) {
	fragments, err := firstFragments(f.img, off, end)
	if errors.Is(err, block.ErrUnsupported) {
		return f.img.SeekHole(off)
	}
	at := off
	for _, part := range fragments {
		if part.Offset > at || part.Unwritten {
			break
		}
		at = part.End
	}
	if at == off && err == nil { // only the page cache has the data
		_, at, err = f.nextData(off, min(end, grid.Down(off)+listFragments*grid.Grain))
	}
	return at, err
}

// nextData returns the first range with data in [off, end), or an empty range at end. It probes
// block by block, because SeekHole would walk all fragments up to the next hole of the file.
func (f *dataFile) nextData(off, end int64) (from, to int64, err error) {
	if from, err = f.seekData(off, end); err != nil {
		return 0, 0, err
	}
	for to = grid.Down(from) + grid.Grain; to < end; to += grid.Grain {
		if data, err := f.seekData(to, end); err != nil || data > to {
			return from, to, err
		}
	}
	return from, end, nil
}

// seekData returns the first offset with data in [off, end), or end.
func (f *dataFile) seekData(off, end int64) (int64, error) {
	data, err := f.img.SeekData(off)
	if errors.Is(err, io.EOF) {
		return end, nil
	}
	return min(data, end), err
}

// dataFinder finds data in a file that is scanned in ascending order.
type dataFinder struct {
	file vfs.File
	next int64 // result of the last search; there is no data between its start and this offset
}

// from returns the first offset at or after off that has data, or math.MaxInt64.
func (f *dataFinder) from(off int64) (int64, error) {
	if f.next > off {
		return f.next, nil
	}
	at, err := f.file.SeekData(off)
	if errors.Is(err, io.EOF) {
		at, err = math.MaxInt64, nil
	}
	f.next = at
	return at, err
}

// isHole reports whether a file has no data in a range.
func isHole(f vfs.File, off, length int64) (bool, error) {
	at, err := (&dataFinder{file: f}).from(off)
	return err == nil && at >= off+length, err
}

// readExtents reads a part of a file's extent map; see vfs.ExtentMapper.
func readExtents(f vfs.File, dst []vfs.Extent, off int64) (int, error) {
	mapper, ok := f.(vfs.ExtentMapper)
	if !ok {
		return 0, fmt.Errorf("map %s: %w", imageFile, block.ErrUnsupported)
	}
	return mapper.Extents(dst, off)
}

// seekExtents is readExtents for a file system without extent maps.
func seekExtents(f vfs.File, dst []vfs.Extent, off int64) (n int, err error) {
	for ; n < len(dst); n++ {
		start, err := f.SeekData(off)
		if errors.Is(err, io.EOF) {
			break
		}
		if err == nil {
			off, err = f.SeekHole(start)
		}
		if err != nil {
			return 0, err
		}
		dst[n] = vfs.Extent{Offset: start, Length: off - start}
	}
	return n, nil
}

// statusGrain is the granularity of block status in bytes, equal to the smallest minimum block
// size. A unit that is only partly a hole counts as data.
const statusGrain = 512

// nextPiece returns the end of the hole at off, or of a part of the data there.
func (f *dataFile) nextPiece(off, end int64) (next int64, hole bool, err error) {
	data, err := f.img.SeekData(off)
	if errors.Is(err, io.EOF) {
		return end, true, nil
	}
	if err != nil {
		return 0, false, err
	}
	if data = data / statusGrain * statusGrain; data > off {
		return min(data, end), true, nil
	}
	at, err := f.dataEnd(off, end)
	if errors.Is(err, io.EOF) {
		return end, true, nil // punched meanwhile
	}
	if err != nil {
		return 0, false, err
	}
	// Make progress even if a concurrent writer has just punched a hole here.
	at = max(at, off+1)
	return min((at+statusGrain-1)/statusGrain*statusGrain, end), false, nil
}

// openForInspection opens the data file in a directory for reading, whether its image is open or not.
func openForInspection(d *device, image string) (f vfs.File, err error) {
	err = d.inspect(image, func(dir vfs.Dir) error {
		f, err = dir.Open(imageFile, vfs.ReadOnly)
		return err
	})
	return f, err
}
