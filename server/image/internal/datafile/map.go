package datafile

import (
	"errors"
	"io"
	"math"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// SpaceMap lists the blocks of a range that a write cannot simply overwrite.
type SpaceMap struct {
	grid.Range
	Holes, Unwritten, Shared grid.Ranges
	Fragments                int
}

// MapSpace reads the extent map of a range of whole blocks.
func (f *File) MapSpace(r grid.Range) (SpaceMap, error) {
	m := SpaceMap{Range: r}
	var allocated grid.Ranges
	for off := r.Off; off < r.End; {
		list, err := f.NextFragments(off, r.End)
		if err != nil {
			return m, err
		}
		if len(list) == 0 {
			break
		}
		m.Fragments += len(list)
		for _, part := range list {
			blocks := grid.Range{Off: grid.Up(part.Offset), End: grid.Up(part.End)}
			if allocated.Add(blocks); part.Shared {
				m.Shared.Add(blocks)
			} else if part.Unwritten {
				m.Unwritten.Add(blocks)
			}
			off = blocks.End
		}
	}
	m.Holes = grid.Ranges{r}.Without(allocated)
	return m, nil
}

// NextFragments is FirstFragments, even on a file system without extent maps.
func (f *File) NextFragments(off, end int64) ([]vfs.Fragment, error) {
	list, err := FirstFragments(f.Raw, off, end)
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
func (f *File) dataEnd(off, end int64) (int64, error) {
	fragments, err := FirstFragments(f.Raw, off, end)
	if errors.Is(err, block.ErrUnsupported) {
		return f.Raw.SeekHole(off)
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
func (f *File) nextData(off, end int64) (from, to int64, err error) {
	if from, err = f.SeekData(off, end); err != nil {
		return 0, 0, err
	}
	for to = grid.Down(from) + grid.Grain; to < end; to += grid.Grain {
		if data, err := f.SeekData(to, end); err != nil || data > to {
			return from, to, err
		}
	}
	return from, end, nil
}

// SeekData returns the first offset with data in [off, end), or end.
func (f *File) SeekData(off, end int64) (int64, error) {
	data, err := f.Raw.SeekData(off)
	if errors.Is(err, io.EOF) {
		return end, nil
	}
	return min(data, end), err
}

// Finder finds data in a file that is scanned in ascending order.
type Finder struct {
	File vfs.File
	next int64 // result of the last search; there is no data between its start and this offset
}

// From returns the first offset at or after off that has data, or math.MaxInt64.
func (f *Finder) From(off int64) (int64, error) {
	if f.next > off {
		return f.next, nil
	}
	at, err := f.File.SeekData(off)
	if errors.Is(err, io.EOF) {
		at, err = math.MaxInt64, nil
	}
	f.next = at
	return at, err
}

// IsHole reports whether a file has no data in a range.
func IsHole(f vfs.File, off, length int64) (bool, error) {
	at, err := (&Finder{File: f}).From(off)
	return err == nil && at >= off+length, err
}

// SeekExtents is Extents for a file system without extent maps.
func SeekExtents(f vfs.File, dst []vfs.Extent, off int64) (n int, err error) {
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

// NextPiece returns the end of the hole at off, or of a part of the data there.
func (f *File) NextPiece(off, end int64) (next int64, hole bool, err error) {
	data, err := f.Raw.SeekData(off)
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

// OpenForInspection opens the data file in a directory for reading, whether its image is open or
// not.
func OpenForInspection(d *device.Device, image string) (vfs.File, error) {
	return d.Inspect(image, func(dir vfs.Dir) (vfs.File, error) { return dir.Open(FileName, vfs.ReadOnly) })
}

// Stat describes the data file in an image's directory.
func Stat(dir vfs.Dir) (vfs.Info, error) { return dir.Stat(FileName) }
