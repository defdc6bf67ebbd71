package chain

import (
	"encoding/binary"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

// The layout of a page; DESIGN.md has the table.
const (
	pageSize       = 4096
	pageHeader     = 16
	entrySize      = 24
	entriesPerPage = (pageSize - pageHeader) / entrySize
)

var le = binary.LittleEndian

// page is a part of a segment or a journal.
type page struct {
	file     Number // of the segment or journal
	position int
	batch    int // in a journal, the position of the batch's first page
	entries  entries
}

func pagesFor(count int) int { return (count + entriesPerPage - 1) / entriesPerPage }

func (g page) encode(p []byte) {
	clear(p[:pageSize])
	le.PutUint32(p[4:], uint32(g.file))
	le.PutUint32(p[8:], uint32(g.position))
	le.PutUint16(p[12:], uint16(len(g.entries)))
	le.PutUint16(p[14:], uint16(g.batch))
	for n, e := range g.entries {
		e.encode(p[pageHeader+n*entrySize:])
	}
	le.PutUint32(p, crc32c.Checksum(p[4:pageSize]))
}

// decodePage returns false unless p starts with an intact page of that position.
func decodePage(p []byte, position int) (g page, ok bool) {
	count := int(le.Uint16(p[12:]))
	if le.Uint32(p) != crc32c.Checksum(p[4:pageSize]) || int(le.Uint32(p[8:])) != position || count > entriesPerPage {
		return page{}, false
	}
	g = page{file: Number(le.Uint32(p[4:])), position: position, batch: int(le.Uint16(p[14:])), entries: make(entries, count)}
	for n := range g.entries {
		e, ok := decodeEntry(p[pageHeader+n*entrySize:])
		if !ok || n > 0 && e.Off < g.entries[n-1].End {
			return page{}, false
		}
		g.entries[n] = e
	}
	return g, true
}

func (e entry) encode(p []byte) {
	le.PutUint64(p, uint64(e.Off/BlockSize))
	p[5], p[6] = byte(min(e.Kind, Lost)), byte(e.condition)
	if e.expects {
		p[7] = 1
	}
	if e.Kind == Stored {
		le.PutUint64(p[8:], uint64(e.slot))
	} else {
		le.PutUint64(p[8:], uint64(e.Len()))
	}
	le.PutUint32(p[16:], e.sum)
	le.PutUint32(p[20:], e.expected)
}

func decodeEntry(p []byte) (e entry, ok bool) {
	off, value := int64(le.Uint64(p)&(1<<40-1))*BlockSize, int64(le.Uint64(p[8:]))
	e = entry{
		Range: Range{Off: off, End: off + value}, Kind: Kind(p[5]), condition: block.Condition(p[6]),
		expects: p[7] == 1, sum: le.Uint32(p[16:]), expected: le.Uint32(p[20:]),
	}
	if e.Kind == Stored {
		e.Range, e.slot = blockAt(off), value
	}
	return e, validOffset(value) && e.Len() > 0 && e.End <= wholeIndex.End && e.Kind <= Lost && e.condition <= block.Unreadable
}

// validOffset accepts whole blocks, up to a limit below which sums cannot overflow.
func validOffset(n int64) bool { return n >= 0 && n < 1<<60 && n%BlockSize == 0 }
