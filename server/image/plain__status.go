package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// isHole reports whether a checked range has no data, and its checksums expect none.
func (i *plain) isHole(off, length int64) (bool, error) {
	hole, err := isHole(i.img, off, length)
	if err != nil {
		return false, i.readFailed(off, length, err)
	}
	if hole {
		next, right, err := i.sums.holeEnd(off, off+length, block.Condition.Readable)
		return right && next == off+length, err
	}
	return false, nil
}

// maxStatusSteps is how often one call of Status extends a descriptor by another step.
const maxStatusSteps = 256

// status appends descriptors of a checked range; see Image.Status.
func (i *plain) status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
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

// piece returns the end of the hole at off, or of a part of the data there.
func (i *plain) piece(off, end int64) (next int64, hole bool, err error) {
	if end, hole = i.blankEnd(off, end); hole {
		return end, true, nil
	}
	return i.nextPiece(off, end)
}

// blankEnd returns how far, up to end, the image is blank from off on, or not blank. A thin image
// is nowhere blank.
func (i *plain) blankEnd(off, end int64) (next int64, blank bool) {
	if !i.preallocated.Load() {
		return end, false
	}
	s := i.sums
	blank = s.unchanged(s.layout.page(off))
	if !blank { // callers may advance by less, and must not look at all further pages each time
		end = min(end, i.index.rangeOf(i.index.geometry.Extent(off)).End)
	}
	for n := s.layout.page(off); ; n++ {
		if _, next = s.layout.span(n); next >= end || s.unchanged(n+1) != blank {
			return min(next, end), blank
		}
	}
}

// skipBlank returns the first offset in [off, end) that is not blank, or end.
func (i *plain) skipBlank(off, end int64) int64 {
	if next, blank := i.blankEnd(off, end); blank {
		return next
	}
	return off
}

// blankIn returns the blank parts of a range.
func (i *plain) blankIn(r grid.Range) (set grid.Ranges) {
	for r.Len() > 0 {
		next, blank := i.blankEnd(r.Off, r.End)
		if blank {
			set.Add(grid.Range{Off: r.Off, End: next})
		}
		r.Off = next
	}
	return set
}

// digest hashes a checked range; see Image.Digest.
func (i *plain) digest(seed uint64, off, length int64, sums []uint64) error {
	return i.digestWith(i, i.disk.digests, seed, off, length, sums)
}

// nextDigestPart implements digestReader.
func (i *plain) nextDigestPart(off, end int64) (next int64, hole bool, err error) {
	if next, hole, err = i.blocks(off, end); hole {
		err = i.verifyHole(off, next)
	}
	return next, hole, err
}

// verifyHole returns ErrCorrupt if the checksums expect data in a hole.
func (i *plain) verifyHole(off, end int64) error {
	next, right, err := i.sums.holeEnd(off, end, block.Condition.Readable)
	if err == nil && (!right || next < end) {
		err = i.errorAt("digest", off, end-off, fmt.Errorf("%w: data is missing on disk %s", block.ErrCorrupt, i.disk.name))
	}
	return err
}

// blocks returns the end of the digest blocks from off that are entirely holes. If the first block
// has data, it returns the end of the next read instead: up to the next such block, at most one
// buffer. It avoids SeekHole, which may scan all the remaining fragments of a dense file.
func (i *plain) blocks(off, end int64) (next int64, hole bool, err error) {
	data := dataFinder{file: i.img}
	for next = off; next < end && (hole || next-off < bounceSize); {
		at, err := data.from(next)
		if err != nil {
			return 0, false, i.readFailed(off, end-off, err)
		}
		stop := min(next+block.DigestBlock, end)
		if next > off && hole != (at >= stop) {
			break
		}
		next, hole = stop, at >= stop
	}
	return next, hole, nil
}
