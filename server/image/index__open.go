package image

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// indexFile is the name of an image's index.
const indexFile = "head.idx"

// openIndex opens the index in an image's directory, and reads its header. readRecords and register
// must follow.
func openIndex(d *device, dir vfs.Dir, id block.VolumeID, name string) (_ *index, err error) {
	x := &index{
		disk: d, name: name, geometry: d.geometry, layout: newSumLayout(d.geometry),
		moves: newTurn(), turn: newTurn(), commits: newRounds(),
	}
	x.idle.L = &x.mu
	x.completed.Store(1)
	if x.file, err = dir.Open(indexFile, 0); err != nil {
		return nil, missingIsCorrupt(err)
	}
	if err = x.harden(); err == nil {
		x.headers, err = readHeaders(x.file, x.geometry, id, d.noteReadError)
	}
	if err != nil {
		x.Close()
		return nil, err
	}
	x.format2 = x.header.format2
	x.resize(x.header.size)
	x.size.Store(x.header.size)
	x.generation.Store(uint64(x.header.generation))
	return x, nil
}

// harden syncs the index before it is read. A killed process may have left unsynced records, and
// the image assumes that all records it reads are durable.
func (x *index) harden() error {
	if err := x.file.Datasync(); err != nil {
		return x.disk.failUnlessFull(fmt.Errorf("%s: %w: %w", indexFile, errSync, err))
	}
	if !x.disk.cacheUntrusted() {
		return nil
	}
	return x.file.Evict()
}

// readRecords finds the extents. dataSize is the size of head.img; an extent beyond it is not present.
func (x *index) readRecords(dataSize int64) error {
	damage, err := x.scan(dataSize)
	if err != nil {
		return fmt.Errorf("%s: %w", indexFile, err)
	}
	if damage > 0 {
		x.disk.log.Error("index records are damaged: extents are lost on this disk", "disk_id", x.disk.name, "volume_id", x.name, "extents", damage)
	}
	return nil
}

// lostAtOpen lists the extents that readRecords has found truncated or without a valid record. It
// must be called before the image is in use.
func (x *index) lostAtOpen() []block.ExtentIndex { return slices.Concat(x.truncated, x.destroyed) }

// Close closes the file. No operation may be running.
func (x *index) Close() { _ = x.file.Close() }

// Allocated returns the space that the file takes, in bytes.
func (x *index) Allocated() (int64, error) {
	info, err := x.file.Stat()
	return info.Allocated, err
}

// checkFile returns an error unless the directory still has the file that was opened.
func (x *index) checkFile(dir vfs.Dir) error { return sameFile(dir, indexFile, x.file) }

func (x *index) read(p []byte, off int64) error {
	return readPages(x.file, p, off, x.disk.noteReadError)
}

// decodeGroup decodes the records in the pages of group k. Damaged slots are rewritten, because the
// next write may damage the remaining good one.
func (x *index) decodeGroup(pages []byte, k int64) (*records, error) {
	live, last := new(records), lastWrite{tick: x.completed.Load()}
	for i := range live {
		e := block.ExtentIndex(k*slotsPerPage + int64(i))
		s, state := decodeRecord(pages[i*slotSize:], pages[pageSize+i*slotSize:], e)
		live[i] = record{slot: s, damaged: state == damaged, newest: last, older: last}
	}
	for page := range int64(2) {
		if err := x.heal(live, pages[page*pageSize:][:pageSize], groupOffset(k)+page*pageSize); err != nil {
			return nil, err
		}
	}
	return live, nil
}

// heal rewrites a page's damaged slots from the decoded records, leaving lost records unchanged. It
// writes the whole page, because a partial write would make the kernel read it.
func (x *index) heal(live *records, page []byte, off int64) error {
	healed := false
	for i := range live {
		r, p := &live[i], page[i*slotSize:][:slotSize]
		if _, state := decodeSlot(p, r.extent, int(off/pageSize%2)); state != damaged || r.damaged {
			continue
		}
		healed = true
		if r.counter == 0 { // never allocated
			clear(p)
			continue
		}
		r.counter++ // switches from the valid slot's page to this one
		r.encode(p)
	}
	if !healed {
		return nil
	}
	if _, err := x.file.WriteAt(page, off); err != nil {
		return x.disk.failUnlessFull(err)
	}
	return x.sync()
}

// scan reads the non-sparse parts of the index when the image is opened. fileSize is the size of
// head.img; an extent beyond it is not present.
func (x *index) scan(fileSize int64) (damage int, err error) {
	const chunk = 32 * groupSize
	groups := int64(x.nodesFor(x.header.size)) * groupsPerNode
	var buf []byte
	for k := int64(0); k < groups; {
		at, err := x.file.SeekData(groupOffset(k))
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
		err = x.read(buf, groupOffset(k))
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
func (x *index) adopt(pages []byte, k, fileSize int64) (damage int, err error) {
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
			damage, x.destroyed = damage+1, append(x.destroyed, r.extent)
		}
		switch {
		case r.flags&(present|kept) == 0:
		case min(x.header.size, (int64(r.extent)+1)*x.geometry.ExtentSize) <= fileSize:
			if r.flags&kept != 0 {
				g.kept.Or(1 << i)
			} else {
				g.present.Or(1 << i)
			}
			x.adoptSums(r)
		default:
			x.truncated = append(x.truncated, r.extent)
		}
	}
	if !clean {
		g.live = live
	}
	return damage, nil
}
