package image

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// readPages fills p with whole page pairs. An unreadable page, which a torn write can leave on a hard
// disk, counts as damaged. ErrIO: both pages of a pair are unreadable.
func readPages(f vfs.File, p []byte, off int64, noteReadError func(error)) error {
	err := readUpTo(f, p, off)
	if !errors.Is(err, block.ErrIO) {
		return err
	}
	noteReadError(err)
	unreadable := int64(-1)
	for ; len(p) > 0; p, off = p[pageSize:], off+pageSize {
		err := readUpTo(f, p[:pageSize], off)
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

var damagedPage = bytes.Repeat([]byte{0xff}, pageSize)

// headers is what the two header slots say.
type headers struct {
	header    header // the newer one
	oldSlots  int    // the number that have version 1
	olderLink link   // in the other slot
}

// readHeaders loads both header slots, and checks that the index belongs to the volume.
func readHeaders(f vfs.File, g block.Geometry, id block.VolumeID, noteReadError func(error)) (headers, error) {
	pages := make([]byte, headerSize)
	if err := readPages(f, pages, 0, noteReadError); err != nil {
		return headers{}, err
	}
	h, err := newestHeader(pages)
	if err != nil {
		return headers{}, fmt.Errorf("%s: %w", indexFile, err)
	}
	if h.volume != id || h.extentSize != g.ExtentSize {
		return headers{}, fmt.Errorf("%s: %w: it belongs to volume %s with extents of %d bytes", indexFile, block.ErrCorrupt, h.volume, h.extentSize)
	}
	both := headers{header: h, oldSlots: oldSlots(pages, h)}
	if older, err := decodeHeader(pages[pageSize-h.offset():]); err == nil {
		both.olderLink = older.link
	}
	return both, nil
}

// peekHeader reads the header of a closed image. Like an open, it tolerates one unreadable slot.
func peekHeader(d *device, name string) (header, error) {
	f, err := d.openFile(name, indexFile, vfs.ReadOnly)
	if err != nil {
		return header{}, missingIsCorrupt(err)
	}
	defer f.Close()
	pages := make([]byte, headerSize)
	if err := readPages(f, pages, 0, d.noteReadError); err != nil {
		return header{}, err
	}
	return newestHeader(pages)
}

// readNewestHeader reads the header in an image's directory, without any lock.
func readNewestHeader(dir vfs.Dir) (header, error) {
	f, err := dir.Open(indexFile, vfs.ReadOnly)
	if err != nil {
		return header{}, missingIsCorrupt(err)
	}
	defer f.Close()
	pages := make([]byte, headerSize)
	if err := readUpTo(f, pages, 0); err != nil {
		return header{}, err
	}
	h, err := newestHeader(pages)
	if err != nil {
		return header{}, fmt.Errorf("%s: %w", indexFile, err)
	}
	return h, nil
}

// indexReader reads an index without changing it. Concurrent writes do no harm, because they leave one of
// two slots intact. It caches one page pair, and is not safe for concurrent use.
type indexReader struct {
	file     vfs.File
	geometry block.Geometry
	stored   headers
	group    int64 // of pages; -1: none
	pages    [groupSize]byte
}

// newIndexReader returns a reader whose header is zero until Open has succeeded.
func newIndexReader(g block.Geometry) *indexReader { return &indexReader{geometry: g, group: -1} }

// Open takes over the index of a volume, and reads its header. Close must follow even after an error.
func (r *indexReader) Open(f vfs.File, id block.VolumeID) (err error) {
	r.file = f
	r.stored, err = readHeaders(f, r.geometry, id, func(error) {})
	return err
}

// Close closes the file.
func (r *indexReader) Close() { closeAll(r.file) }

// Header returns the newer header.
func (r *indexReader) Header() header { return r.stored.header }

// checkPairing returns an error unless a base matches the progress and the base revision of its chain.
func (r *indexReader) checkPairing(progress, revision uint64) error {
	return r.stored.match(progress, revision)
}

// rangeOf returns the bytes of an extent.
func (r *indexReader) rangeOf(e block.ExtentIndex) grid.Range { return extentRange(r.geometry, e) }

// record returns an extent's record. An unreadable record has no flags.
func (r *indexReader) record(e block.ExtentIndex) slot {
	s, _ := r.decode(e)
	return s
}

func (r *indexReader) decode(e block.ExtentIndex) (slot, slotState) {
	if k := int64(e / slotsPerPage); k != r.group {
		r.group = k
		if err := readPages(r.file, r.pages[:], groupOffset(k), func(error) {}); err != nil {
			copy(r.pages[:], damagedPage)
			copy(r.pages[pageSize:], damagedPage)
		}
	}
	at := e % slotsPerPage * slotSize
	return decodeRecord(r.pages[at:], r.pages[pageSize+at:], e)
}

// Runs lists, in order, the extent groups with a record that is present, lost or damaged.
func (r *indexReader) Runs() (runs []block.RunIndex, err error) {
	const runsPerGroup = slotsPerPage / block.ExtentsPerRun
	limit := r.geometry.Runs(r.stored.header.size)
	for run := int64(0); run < limit; run++ {
		if run%runsPerGroup == 0 {
			at, err := r.file.SeekData(groupOffset(run / runsPerGroup))
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				return nil, err
			}
			run = (at - headerSize) / groupSize * runsPerGroup
		}
		if run < limit && r.hasRun(block.RunIndex(run)) {
			runs = append(runs, block.RunIndex(run))
		}
	}
	return runs, nil
}

func (r *indexReader) hasRun(run block.RunIndex) bool {
	for e := run.First(); e < run.First()+block.ExtentsPerRun; e++ {
		if s, state := r.decode(e); state == damaged || s.flags&(present|written) != 0 && s.flags&kept == 0 {
			return true
		}
	}
	return false
}

// peekIndex calls read with the index of a volume, whether its image is open or not.
func peekIndex(d *device, id block.VolumeID, read func(*indexReader)) error {
	return d.inDir(id.String(), func(dir vfs.Dir) error {
		if _, err := dir.Stat(indexFile); err != nil {
			return missingIsCorrupt(err)
		}
		f, err := dir.Open(indexFile, vfs.ReadOnly)
		if err != nil {
			return missingIsCorrupt(err)
		}
		r := newIndexReader(d.geometry)
		defer r.Close()
		if err = r.Open(f, id); err == nil {
			read(r)
		}
		return err
	})
}
