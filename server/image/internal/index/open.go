package index

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
)

// FileName is the name of an image's index.
const FileName = "head.idx"

// Open opens the index in an image's directory, and reads its header. ReadRecords and Register
// must follow.
func Open(d *device.Device, dir vfs.Dir, id block.VolumeID, name string) (_ *Index, err error) {
	x := &Index{
		disk: d, name: name, Geometry: d.Geometry, layout: NewPageLayout(d.Geometry),
		moves: device.NewTurn(), turn: device.NewTurn(), commits: device.NewRounds(), trace: d.NewTrace(),
	}
	x.idle.L = &x.mu
	x.completed.Store(1)
	if x.file, err = dir.Open(FileName, 0); err != nil {
		return nil, device.MissingIsCorrupt(err)
	}
	if err = x.harden(); err == nil {
		x.headers, err = readHeaders(x.file, x.Geometry, id, d.NoteReadError)
	}
	if err != nil {
		x.Close()
		return nil, err
	}
	x.mayHaveSums = x.header.MayHaveSums
	x.resize(x.header.Size)
	x.size.Store(x.header.Size)
	x.generation.Store(uint64(x.header.Generation))
	return x, nil
}

// harden syncs the index before it is read. A killed process may have left unsynced records, and
// the image assumes that all records it reads are durable.
func (x *Index) harden() error {
	if err := x.file.Datasync(); err != nil {
		return x.disk.FailUnlessFull(fmt.Errorf("%s: %w: %w", FileName, device.ErrSync, err))
	}
	if !x.disk.CacheUntrusted() {
		return nil
	}
	return x.file.Evict()
}

// ReadRecords finds the extents. dataSize is the size of head.img; an extent beyond it is not
// present.
func (x *Index) ReadRecords(dataSize int64) error {
	damage, err := x.scan(dataSize)
	if err != nil {
		return fmt.Errorf("%s: %w", FileName, err)
	}
	if damage > 0 {
		x.disk.Log.Error("index records are damaged: extents are lost on this disk", "disk_id", x.disk.Name, "volume_id", x.name, "extents", damage)
	}
	return nil
}

// LostAtOpen lists the extents that ReadRecords has found truncated or without a valid record. It
// must be called before the image is in use.
func (x *Index) LostAtOpen() []block.ExtentIndex { return slices.Concat(x.truncated, x.destroyed) }

// Close closes the file. No operation may be running.
func (x *Index) Close() { _ = x.file.Close() }

// Allocated returns the space that the file takes, in bytes.
func (x *Index) Allocated() (int64, error) {
	info, err := x.file.Stat()
	return info.Allocated, err
}

// CheckFile returns an error unless the directory still has the file that was opened.
func (x *Index) CheckFile(dir vfs.Dir) error { return device.SameFile(dir, FileName, x.file) }

func (x *Index) read(p []byte, off int64) error {
	return readPages(x.file, p, off, x.disk.NoteReadError)
}

// decodeGroup decodes the records in the pages of group k. Damaged slots are rewritten, because the
// next write may damage the remaining good one.
func (x *Index) decodeGroup(pages []byte, k int64) (*records, error) {
	live, last := new(records), lastWrite{tick: x.completed.Load()}
	for i := range live {
		e := block.ExtentIndex(k*slotsPerPage + int64(i))
		s, state := decodeRecord(pages[i*SlotSize:], pages[PageSize+i*SlotSize:], e)
		live[i] = record{Slot: s, damaged: state == damaged, newest: last, older: last}
	}
	for page := range int64(2) {
		if err := x.heal(live, pages[page*PageSize:][:PageSize], GroupOffset(k)+page*PageSize); err != nil {
			return nil, err
		}
	}
	return live, nil
}

// heal rewrites a page's damaged slots from the decoded records, leaving lost records unchanged. It
// writes the whole page, because a partial write would make the kernel read it.
func (x *Index) heal(live *records, page []byte, off int64) error {
	healed := false
	for i := range live {
		r, p := &live[i], page[i*SlotSize:][:SlotSize]
		if _, state := decodeSlot(p, r.Extent, int(off/PageSize%2)); state != damaged || r.damaged {
			continue
		}
		healed = true
		if r.Counter == 0 { // never allocated
			clear(p)
			continue
		}
		r.Counter++ // switches from the valid slot's page to this one
		r.encode(p)
	}
	if !healed {
		return nil
	}
	if _, err := x.file.WriteAt(page, off); err != nil {
		return x.disk.FailUnlessFull(err)
	}
	return x.sync()
}

// scan reads the non-sparse parts of the index when the image is opened. fileSize is the size of
// head.img; an extent beyond it is not present.
func (x *Index) scan(fileSize int64) (damage int, err error) {
	const chunk = 32 * GroupSize
	groups := int64(x.nodesFor(x.header.Size)) * groupsPerNode
	var buf []byte
	for k := int64(0); k < groups; {
		at, err := x.file.SeekData(GroupOffset(k))
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return damage, err
		}
		if buf == nil {
			buf = make([]byte, chunk)
		}
		k = max(k, (at-HeaderSize)/GroupSize)
		err = x.read(buf, GroupOffset(k))
		if errors.Is(err, block.ErrIO) { // the header was readable, so the damage is local
			err = fmt.Errorf("%w: %v", block.ErrCorrupt, err)
		}
		if err != nil {
			return damage, err
		}
		for i := 0; i < len(buf) && k < groups; i += GroupSize {
			n, err := x.adopt(buf[i:i+GroupSize], k, fileSize)
			if err != nil {
				return damage, err
			}
			damage += n
			k++
		}
	}
	return damage, nil
}

// adopt adds an index group that scan has read, and counts its damaged records.
func (x *Index) adopt(pages []byte, k, fileSize int64) (damage int, err error) {
	if bytes.Count(pages, []byte{0}) == len(pages) {
		return 0, nil
	}
	live, err := x.decodeGroup(pages, k)
	if err != nil {
		return 0, err
	}
	g := x.makeGroup(block.ExtentIndex(k * slotsPerPage))
	clean := true
	for i := range live {
		r := &live[i]
		clean = clean && r.clean()
		if r.damaged {
			damage, x.destroyed = damage+1, append(x.destroyed, r.Extent)
		}
		switch {
		case r.Flags&(Present|Kept) == 0:
		case min(x.header.Size, (int64(r.Extent)+1)*x.Geometry.ExtentSize) <= fileSize:
			if r.Flags&Kept != 0 {
				g.kept.Or(1 << i)
			} else {
				g.present.Or(1 << i)
			}
			x.adoptSums(r)
		default:
			x.truncated = append(x.truncated, r.Extent)
		}
	}
	if !clean {
		g.live = live
	}
	return damage, nil
}
