package index

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/changes"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
)

// FileName is the name of an image's index.
const FileName = "head.idx"

// Open opens the index in an image's directory, and reads its header. ReadRecords and Register
// must follow.
func Open(d *device.Device, dir vfs.Dir, id block.VolumeID, name string) (_ *Index, err error) {
	x := newIndex(d, name)
	if x.file.raw, err = dir.Open(FileName, 0); err != nil {
		return nil, device.MissingIsCorrupt(err)
	}
	if err = x.file.harden(); err == nil {
		err = x.Headers.load(x.Geometry, id)
	}
	if err == nil {
		if err = x.Changes.Take(dir, x.Headers.header.Owner()); err != nil {
			err = d.FailOnIOError(fmt.Errorf("%s: %w", changes.FileName, err))
		}
	}
	if err != nil {
		x.Close()
		return nil, err
	}
	x.Coverage.mayHaveSums = x.Headers.header.MayHaveSums
	x.resize(x.Headers.Size())
	return x, nil
}

// ReadRecords finds the extents. dataSize is the size of head.img; an extent beyond it is not
// present.
func (x *Index) ReadRecords(dataSize int64) error {
	damage, err := x.scan(dataSize)
	if err != nil {
		return fmt.Errorf("%s: %w", FileName, err)
	}
	if damage > 0 {
		x.disk.Log.Error("index records are damaged: extents are lost on this disk", "disk_id", x.disk.Name, "volume_id", x.file.name, "extents", damage)
	}
	return nil
}

// LostAtOpen lists the extents that ReadRecords has found truncated or without a valid record. It
// must be called before the image is in use.
func (x *Index) LostAtOpen() []block.ExtentIndex { return slices.Concat(x.truncated, x.destroyed) }

// Close closes the file. No operation may be running.
func (x *Index) Close() { _ = x.file.raw.Close() }

// CheckFile returns an error unless the directory still has the file that was opened.
func (x *Index) CheckFile(dir vfs.Dir) error { return device.SameFile(dir, FileName, x.file.raw) }

// decodeGroup decodes the records in the pages of group k. Damaged slots are rewritten, because the
// next write may damage the remaining good one.
func (x *Index) decodeGroup(pages []byte, k int64) (*records, error) {
	live, last := new(records), lastWrite{tick: x.WriteCount.completed.Load()}
	for i := range live {
		e := block.ExtentIndex(k*slotsPerPage + int64(i))
		s, state := decodeRecord(pages[i*slotSize:], pages[PageSize+i*slotSize:], e)
		live[i] = record{Slot: s, damaged: state == damaged, newest: last, older: last}
	}
	for page := range int64(2) {
		if err := x.file.heal(live, pages[page*PageSize:][:PageSize], groupOffset(k)+page*PageSize); err != nil {
			return nil, err
		}
	}
	return live, nil
}

// scan reads the non-sparse parts of the index when the image is opened. fileSize is the size of
// head.img; an extent beyond it is not present.
func (x *Index) scan(fileSize int64) (damage int, err error) {
	const chunk = 32 * groupSize
	groups := int64(x.nodesFor(x.Headers.header.Size)) * groupsPerNode
	var buf []byte
	for k := int64(0); k < groups; {
		at, err := x.file.raw.SeekData(groupOffset(k))
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return damage, err
		}
		if buf == nil {
			buf = make([]byte, chunk)
		}
		k = max(k, (at-headerSize)/groupSize)
		err = x.file.read(buf, groupOffset(k))
		if errors.Is(err, block.ErrIO) { // the header was readable, so the damage is local
			err = fmt.Errorf("%w: %v", block.ErrCorrupt, err)
		}
		if err != nil {
			return damage, err
		}
		for i := 0; i < len(buf) && k < groups; i += groupSize {
			n, err := x.adopt(buf[i:i+groupSize], k, fileSize)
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
		case min(x.Headers.header.Size, (int64(r.Extent)+1)*x.Geometry.ExtentSize) <= fileSize:
			if r.Flags&Kept != 0 {
				g.kept.Or(1 << i)
			} else {
				g.present.Or(1 << i)
			}
			x.Coverage.adoptSums(r)
		default:
			x.truncated = append(x.truncated, r.Extent)
		}
	}
	if !clean {
		g.live = live
	}
	return damage, nil
}
