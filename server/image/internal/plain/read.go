package plain

import (
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Read reads a checked range, and verifies it if checksums are on.
func (i *Image) Read(p []byte, off int64) error {
	if i.Sums.On() {
		return i.readChecked(p, off)
	}
	return i.ReadRaw(p, off)
}

// ReadRaw is Read without verification.
func (i *Image) ReadRaw(p []byte, off int64) error {
	length := int64(len(p))
	err := i.Fault(faultpoint.DiskRead)
	if err == nil {
		err = i.Data.ReadData(p, off)
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, io.EOF):
		return i.ErrorAt("read", off, length, fmt.Errorf("%w: head.img is too short", block.ErrCorrupt))
	}
	return i.ReadFailed(off, length, err)
}

// readChecked reads and verifies a range. It reads a partial block whole.
func (i *Image) readChecked(p []byte, off int64) error {
	for len(p) > 0 {
		n := int(grid.Down(int64(len(p))))
		var err error
		if off%grid.Grain == 0 && n > 0 {
			err = i.readBlocks(p[:n], off)
		} else {
			buf := device.SmallBuffer()
			err = i.readBlocks((*buf)[:grid.Grain], grid.Down(off))
			n = copy(p, (*buf)[off%grid.Grain:grid.Grain])
			device.FreeSmall(buf)
		}
		if err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

func (i *Image) readBlocks(p []byte, off int64) error {
	i.Sums.Prefetch(off, int64(len(p)))
	if err := i.ReadRaw(p, off); err != nil {
		return err
	}
	if err := i.Sums.Verify(p, off); err != nil {
		return i.ErrorAt("read", off, int64(len(p)), err)
	}
	return nil
}

// readCached is a read from the page cache. It fails only if the image is closed or its disk has
// failed, and declines after any other error, which the blocking read then reports.
func (i *Image) readCached(p []byte, off int64) (accepted bool, err error) {
	if err := i.Enter(); err != nil {
		return true, err
	}
	defer i.Leave()
	length := int64(len(p))
	if length == 0 || i.FaultArmed(faultpoint.DiskRead) || i.CheckRange("read", off, length) != nil {
		return false, nil
	}
	var pages sums.Held
	if _, ok := i.Index.Absent(off, length); !ok || i.Disk.Direct || !i.Sums.Hold(&pages, off, length) {
		return false, nil
	}
	defer pages.Release()
	n, err := i.Data.Raw.TryReadAt(p, off)
	return err == nil && n == len(p) && pages.Readable(p, off), nil
}

// IsHole reports whether a checked range has no data, and its checksums expect none.
func (i *Image) IsHole(off, length int64) (bool, error) {
	hole, err := datafile.IsHole(i.Data.Raw, off, length)
	if err != nil {
		return false, i.ReadFailed(off, length, err)
	}
	if hole {
		next, right, err := i.Sums.HoleEnd(off, off+length, block.Condition.Readable)
		return right && next == off+length, err
	}
	return false, nil
}

// maxStatusSteps is how often one call of Status extends a descriptor by another step.
const maxStatusSteps = 256

// Status appends descriptors of a checked range; see Image.Status.
func (i *Image) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	begun, steps := len(dst), 0
	for end := off + length; off < end && steps < maxStatusSteps; {
		next, hole, err := i.Piece(off, end)
		if hole { // if data has turned into a hole, the client must read it to get a good replica's
			next, hole, err = i.Sums.HoleEnd(off, i.Sums.StepEnd(off, next), sums.MayBeHole)
		}
		if err != nil {
			i.Disk.NoteReadError(err)
			return dst, i.ErrorAt("status", off, end-off, err)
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

// Piece returns the end of the hole at off, or of a part of the data there.
func (i *Image) Piece(off, end int64) (next int64, hole bool, err error) {
	if end, hole = i.blankEnd(off, end); hole {
		return end, true, nil
	}
	return i.Data.NextPiece(off, end)
}

// blankEnd returns how far, up to end, the image is blank from off on, or not blank. A thin image
// is nowhere blank.
func (i *Image) blankEnd(off, end int64) (next int64, blank bool) {
	if !i.Preallocated.Load() {
		return end, false
	}
	s := i.Sums
	blank = s.Unchanged(s.Layout.Page(off))
	if !blank { // callers may advance by less, and must not look at all further pages each time
		end = min(end, i.Index.RangeOf(i.Index.ExtentAt(off)).End)
	}
	for n := s.Layout.Page(off); ; n++ {
		if _, next = s.Layout.Span(n); next >= end || s.Unchanged(n+1) != blank {
			return min(next, end), blank
		}
	}
}

// SkipBlank returns the first offset in [off, end) that is not blank, or end.
func (i *Image) SkipBlank(off, end int64) int64 {
	if next, blank := i.blankEnd(off, end); blank {
		return next
	}
	return off
}

// BlankIn returns the blank parts of a range.
func (i *Image) BlankIn(r grid.Range) (set grid.Ranges) {
	for r.Len() > 0 {
		next, blank := i.blankEnd(r.Off, r.End)
		if blank {
			set.Add(grid.Range{Off: r.Off, End: next})
		}
		r.Off = next
	}
	return set
}

// Digest hashes a checked range; see Image.Digest.
func (i *Image) Digest(seed uint64, off, length int64, sums []uint64) error {
	return i.DigestWith(i, i.Disk.Digests, seed, off, length, sums)
}

// NextDigestPart implements volume.DigestReader.
func (i *Image) NextDigestPart(off, end int64) (next int64, hole bool, err error) {
	if next, hole, err = i.blocks(off, end); hole {
		err = i.verifyHole(off, next)
	}
	return next, hole, err
}

// verifyHole returns ErrCorrupt if the checksums expect data in a hole.
func (i *Image) verifyHole(off, end int64) error {
	next, right, err := i.Sums.HoleEnd(off, end, block.Condition.Readable)
	if err == nil && (!right || next < end) {
		err = i.ErrorAt("digest", off, end-off, fmt.Errorf("%w: data is missing on disk %s", block.ErrCorrupt, i.Disk.Name))
	}
	return err
}

// blocks returns the end of the digest blocks from off that are entirely holes. If the first block
// has data, it returns the end of the next read instead: up to the next such block, at most one
// buffer. It avoids SeekHole, which may scan all the remaining fragments of a dense file.
func (i *Image) blocks(off, end int64) (next int64, hole bool, err error) {
	data := datafile.Finder{File: i.Data.Raw}
	for next = off; next < end && (hole || next-off < device.BounceSize); {
		at, err := data.From(next)
		if err != nil {
			return 0, false, i.ReadFailed(off, end-off, err)
		}
		stop := min(next+block.DigestBlock, end)
		if next > off && hole != (at >= stop) {
			break
		}
		next, hole = stop, at >= stop
	}
	return next, hole, nil
}

// StoredBlock is what the file system and head.sum know of a block.
type StoredBlock struct {
	Address vfs.Address
	Sum     uint32
	Summed  bool
	InLog   bool
	Frozen  bool // only a repair changes it, so a later read finds the same content
}

// Resembles reports whether two blocks are probably equal, although no address can show it, and a
// read can decide.
func (b StoredBlock) Resembles(old StoredBlock) bool {
	return b.Frozen && old.Frozen && (b.InLog || old.InLog) && b.Summed && old.Summed && b.Sum == old.Sum
}

// ChangeFrom compares a block with that of an older image.
func (b StoredBlock) ChangeFrom(old StoredBlock) block.Change {
	switch {
	case b.Address == vfs.AddressZeros && old.Address == vfs.AddressZeros:
		return block.Unchanged
	case b.Address == vfs.AddressZeros:
		return block.ChangedToZero
	case b.Address == vfs.AddressUnknown, old.Address == vfs.AddressUnknown:
		return block.AssumeChanged
	case b.Address == vfs.AddressPrivate, b.Address != old.Address:
		return block.Changed
	case b.Summed && old.Summed && b.Sum != old.Sum: // this disk has lost a write
		return block.AssumeChanged
	}
	return block.Unchanged
}

// Survey describes the blocks of a range.
func (i *Image) Survey(off, length int64) ([]StoredBlock, error) {
	blocks := make([]StoredBlock, length/grid.Grain)
	addresses := make([]vfs.Address, len(blocks))
	if err := i.Data.Raw.Addresses(addresses, off); err != nil {
		return nil, err
	}
	for _, r := range i.BlankIn(grid.WholeBlocks(off, length)) {
		for at := r.Off; at < r.End; at += grid.Grain {
			addresses[(at-off)/grid.Grain] = vfs.AddressZeros
		}
	}
	for n, a := range addresses {
		if blocks[n].Address = a; !i.Index.Present(i.Index.ExtentAt(off + int64(n)*grid.Grain)) {
			blocks[n].Address = vfs.AddressUnknown
		}
	}
	return blocks, i.surveySums(blocks, off)
}

// surveySums adds the stored checksums, and forgets the address of each block that a read would not
// return as it is. It ignores the checksum mode, which is off until an image is sealed.
func (i *Image) surveySums(blocks []StoredBlock, off int64) error {
	if !i.Coverage.MayHaveSums() {
		return nil
	}
	end := off + int64(len(blocks))*grid.Grain
	return i.Sums.Entries(off, end, true, func(at int64, e sums.Entry) {
		switch b := &blocks[(at-off)/grid.Grain]; {
		case e.State == sums.Absent:
		case e.State > sums.Absent, b.Address == vfs.AddressZeros && e.Sum != 0:
			b.Address = vfs.AddressUnknown
		default:
			b.Sum, b.Summed = e.Sum, true
		}
	})
}
