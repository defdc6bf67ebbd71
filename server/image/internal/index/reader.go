package index

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// readPages fills p with whole page pairs. An unreadable page, which a torn write can leave on a
// hard disk, counts as damaged. ErrIO: both pages of a pair are unreadable.
func readPages(f vfs.File, p []byte, off int64, noteReadError func(error)) error {
	err := device.ReadUpTo(f, p, off)
	if !errors.Is(err, block.ErrIO) {
		return err
	}
	noteReadError(err)
	unreadable := int64(-1)
	for ; len(p) > 0; p, off = p[PageSize:], off+PageSize {
		err := device.ReadUpTo(f, p[:PageSize], off)
		switch {
		case err == nil:
		case !errors.Is(err, block.ErrIO), unreadable == off/groupSize:
			return err
		default:
			unreadable = off / groupSize
			copy(p, damagedPage)
		}
	}
	return nil
}

// damagedPage stands for a page that cannot be read. It must not be changed.
var damagedPage = bytes.Repeat([]byte{0xff}, PageSize)

// headerSlots is what the two header slots say.
type headerSlots struct {
	header           Header // the newer one
	slotsWithoutSums int    // the number that lack MayHaveSums
	olderLink        Link   // in the other slot
}

// readHeaders loads both header slots, and checks that the index belongs to the volume.
func readHeaders(f vfs.File, g block.Geometry, id block.VolumeID, noteReadError func(error)) (headerSlots, error) {
	pages := make([]byte, headerSize)
	if err := readPages(f, pages, 0, noteReadError); err != nil {
		return headerSlots{}, err
	}
	h, err := newestHeader(pages)
	if err != nil {
		return headerSlots{}, fmt.Errorf("%s: %w", FileName, err)
	}
	if h.Volume != id || h.ExtentSize != g.ExtentSize {
		return headerSlots{}, fmt.Errorf("%s: %w: it belongs to volume %s with extents of %d bytes", FileName, block.ErrCorrupt, h.Volume, h.ExtentSize)
	}
	both := headerSlots{header: h, slotsWithoutSums: slotsWithoutSums(pages, h)}
	if older, err := decodeHeader(pages[PageSize-h.Offset():]); err == nil {
		both.olderLink = older.Link
	}
	return both, nil
}

// PeekHeader reads the header of a closed image. Like an open, it tolerates one unreadable slot.
func PeekHeader(d *device.Device, name string) (Header, error) {
	f, err := d.OpenFile(name, FileName, vfs.ReadOnly)
	if err != nil {
		return Header{}, device.MissingIsCorrupt(err)
	}
	defer f.Close()
	pages := make([]byte, headerSize)
	if err := readPages(f, pages, 0, d.NoteReadError); err != nil {
		return Header{}, err
	}
	return newestHeader(pages)
}

// ReadNewestHeader reads the header in an image's directory, without any lock.
func ReadNewestHeader(dir vfs.Dir) (Header, error) {
	f, err := dir.Open(FileName, vfs.ReadOnly)
	if err != nil {
		return Header{}, device.MissingIsCorrupt(err)
	}
	defer f.Close()
	pages := make([]byte, headerSize)
	if err := device.ReadUpTo(f, pages, 0); err != nil {
		return Header{}, err
	}
	h, err := newestHeader(pages)
	if err != nil {
		return Header{}, fmt.Errorf("%s: %w", FileName, err)
	}
	return h, nil
}

// Reader reads an index without changing it. Concurrent writes do no harm, because they leave one
// of two slots intact. It caches one page pair, and is not safe for concurrent use.
type Reader struct {
	headerSlots
	file     vfs.File
	geometry block.Geometry
	group    int64 // of pages; -1: none
	pages    [groupSize]byte
}

// NewReader returns a reader whose header is zero until Open has succeeded.
func NewReader(g block.Geometry) *Reader { return &Reader{geometry: g, group: -1} }

// Open takes over the index of a volume, and reads its header. Close must follow even after an
// error.
func (r *Reader) Open(f vfs.File, id block.VolumeID) (err error) {
	r.file = f
	r.headerSlots, err = readHeaders(f, r.geometry, id, func(error) {})
	return err
}

// Close closes the file.
func (r *Reader) Close() { device.CloseAll(r.file) }

// Header returns the newer header.
func (r *Reader) Header() Header { return r.header }

// RangeOf returns the bytes of an extent.
func (r *Reader) RangeOf(e block.ExtentIndex) grid.Range { return extentRange(r.geometry, e) }

// Record returns an extent's record. An unreadable record has no flags.
func (r *Reader) Record(e block.ExtentIndex) Slot {
	s, _ := r.decode(e)
	return s
}

func (r *Reader) decode(e block.ExtentIndex) (Slot, slotState) {
	if k := int64(e / slotsPerPage); k != r.group {
		r.group = k
		if err := readPages(r.file, r.pages[:], groupOffset(k), func(error) {}); err != nil {
			copy(r.pages[:], damagedPage)
			copy(r.pages[PageSize:], damagedPage)
		}
	}
	at := e % slotsPerPage * slotSize
	return decodeRecord(r.pages[at:], r.pages[PageSize+at:], e)
}

// ExtentGroups lists, in order, the extent groups with a record that is present, lost or damaged.
func (r *Reader) ExtentGroups() (extentGroups []block.GroupIndex, err error) {
	const groupsPerPage = slotsPerPage / block.ExtentsPerGroup
	limit := r.geometry.ExtentGroups(r.header.Size)
	for extentGroup := int64(0); extentGroup < limit; extentGroup++ {
		if extentGroup%groupsPerPage == 0 {
			at, err := r.file.SeekData(groupOffset(extentGroup / groupsPerPage))
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				return nil, err
			}
			extentGroup = (at - headerSize) / groupSize * groupsPerPage
		}
		if extentGroup < limit && r.hasExtentGroup(block.GroupIndex(extentGroup)) {
			extentGroups = append(extentGroups, block.GroupIndex(extentGroup))
		}
	}
	return extentGroups, nil
}

func (r *Reader) hasExtentGroup(extentGroup block.GroupIndex) bool {
	for e := extentGroup.First(); e < extentGroup.First()+block.ExtentsPerGroup; e++ {
		if s, state := r.decode(e); state == damaged || s.Flags&(Present|Written) != 0 && s.Flags&Kept == 0 {
			return true
		}
	}
	return false
}

// Peek calls read with the index of a volume, whether its image is open or not.
func Peek(d *device.Device, id block.VolumeID, read func(*Reader)) error {
	f, err := d.OpenFile(id.String(), FileName, vfs.ReadOnly)
	if err != nil {
		return device.MissingIsCorrupt(err)
	}
	r := NewReader(d.Geometry)
	defer r.Close()
	if err = r.Open(f, id); err == nil {
		read(r)
	}
	return err
}
