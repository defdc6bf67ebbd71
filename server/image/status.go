package image

import (
	"errors"
	"io"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// statusGrain is the granularity of block status in bytes, equal to the smallest minimum block
// size. A unit that is only partly a hole counts as data.
const statusGrain = 512

// maxStatusSteps is how often one call of Status extends a descriptor by another step.
const maxStatusSteps = 256

// Status appends descriptors of [off, off+length) to dst, at most limit,
// covering at least its beginning; boundaries are multiples of 512 bytes
// except the range's own ends. ErrCorrupt: an extent is not present.
func (i *Image) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	if err := i.enter(); err != nil {
		return dst, err
	}
	defer i.leave()
	if err := i.checkRead("status", off, length); err != nil {
		return dst, err
	}
	if i.logged != nil {
		return i.logged.status(dst, off, length, limit)
	}
	begun, steps := len(dst), 0
	for end := off + length; off < end && steps < maxStatusSteps; {
		next, hole, err := i.piece(off, end)
		if hole { // if data has turned into a hole, the client must read it to get a good replica's
			next, hole, err = i.sums.holeEnd(off, i.sums.stepEnd(off, next), mayBeHole)
		}
		if err != nil {
			i.disk.noteReadError(err)
			return dst, i.errorAt("status", off, end-off, err)
		}
		if n := len(dst); n > begun && dst[n-1].Hole == hole {
			dst[n-1].Length += next - off
			steps++
		} else if n-begun == limit {
			break
		} else {
			dst = append(dst, block.Status{Length: next - off, Hole: hole, Zero: hole})
		}
		off = next
	}
	return dst, nil
}

// mayBeHole reports whether Status may call a block a hole. One whose checksum is uncertain counts
// as data, so that the next scrub or resync visits it and resolves it.
func mayBeHole(c block.Condition) bool { return c == block.Good || c == block.Unchecked }

// piece returns the end of the hole at off, or of a part of the data there.
func (i *Image) piece(off, end int64) (next int64, hole bool, err error) {
	if end, hole = i.blankEnd(off, end); hole {
		return end, true, nil
	}
	data, err := i.img.SeekData(off)
	if errors.Is(err, io.EOF) {
		return end, true, nil
	}
	if err != nil {
		return 0, false, err
	}
	if data = data / statusGrain * statusGrain; data > off {
		return min(data, end), true, nil
	}
	at, err := i.dataEnd(off, end)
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

// dataEnd returns how far the data at off reaches within one step.
func (i *Image) dataEnd(off, end int64) (int64, error) {
	fragments, err := firstFragments(i.img, off, end)
	if errors.Is(err, block.ErrUnsupported) {
		return i.img.SeekHole(off)
	}
	at := off
	for _, f := range fragments {
		if f.Offset > at || f.Unwritten {
			break
		}
		at = f.End
	}
	if at == off && err == nil { // only the page cache has the data
		_, at, err = i.nextData(off, min(end, grid.Down(off)+listFragments*grid.Grain))
	}
	return at, err
}
