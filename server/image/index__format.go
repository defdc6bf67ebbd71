package image

import (
	"encoding/binary"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

// The layout of head.idx; DESIGN.md has the table.
const (
	idxVersion    = 3 // the newest; an image has the lowest version that describes it
	pageSize      = 4096
	slotSize      = 64
	slotsPerPage  = pageSize / slotSize // extents per index group
	groupSize     = 2 * pageSize
	headerSize    = 2 * pageSize
	headerPayload = 68  // bytes before the CRC
	headerSector  = 508 // bytes before the second CRC of version 2
	headerLayout  = 72  // in the extension area: repeats the counter while the layout record is current
	headerStamp   = 80  // in the extension area: the stamp and its CRC, or zeros
	headerLink    = 96  // the fields of version 3
	headerPairing = 128
)

var (
	idxMagic = [8]byte{'G', 'A', 'B', 'I', 'O', 'N', 'I', 'X'}
	le       = binary.LittleEndian
)

// header holds the fields of head.idx that apply to the whole image.
type header struct {
	extentSize int64
	volume     block.VolumeID
	generation block.Generation // only grows
	content    block.Generation // of the data and dirty bits; below generation after a rollback
	size       int64            // of the volume, bytes; only grows
	counter    uint64           // odd: in page 0, even: in page 1
	format2    bool             // version 2: the records may describe checksums
	// layoutCurrent means that everything that used the image since its layout record was stored has
	// maintained that record. A server that does not know the field writes zeros over it.
	layoutCurrent bool
	stamp         block.Stamp // only grows, unless a server of an earlier release writes zeros over it
	link          link
	pairing       pairing
}

// offset is where the header belongs in head.idx.
func (h header) offset() int64 { return int64((h.counter+1)%2) * pageSize }

// sealed reports whether the header has changed since the image was created.
func (h header) sealed() bool { return h.counter > newCounter }

func (h *header) version() uint32 {
	switch {
	case h.link != link{}:
		return 3
	case h.format2:
		return 2
	}
	return 1
}

func (h *header) encode() []byte {
	p := make([]byte, pageSize)
	copy(p, idxMagic[:])
	le.PutUint32(p[8:], h.version())
	le.PutUint64(p[12:], uint64(h.extentSize))
	copy(p[20:36], h.volume.UUID[:])
	le.PutUint64(p[36:], uint64(h.generation))
	le.PutUint64(p[44:], uint64(h.size))
	le.PutUint64(p[52:], h.counter)
	le.PutUint64(p[60:], uint64(h.generation-h.content))
	le.PutUint32(p[headerPayload:], crc32c.Checksum(p[:headerPayload]))
	if h.layoutCurrent {
		le.PutUint64(p[headerLayout:], h.counter)
	}
	if h.stamp != 0 {
		le.PutUint64(p[headerStamp:], uint64(h.stamp))
		le.PutUint32(p[headerStamp+8:], crc32c.Checksum(p[:headerStamp+8]))
	}
	if h.version() == 3 && h.format2 {
		le.PutUint32(p[headerLink:], 1)
	}
	le.PutUint32(p[headerLink+4:], h.link.chain.n)
	le.PutUint32(p[headerLink+8:], h.link.layer)
	copy(p[headerLink+12:], h.link.chain.source.UUID[:])
	le.PutUint64(p[headerPairing:], h.pairing.progress)
	le.PutUint64(p[headerPairing+8:], h.pairing.revision)
	le.PutUint32(p[headerPairing+16:], h.pairing.trusted)
	if h.version() > 1 {
		le.PutUint32(p[headerSector:], crc32c.Checksum(p[headerPayload+4:headerSector]))
	}
	return p
}

// newCounter is the counter of a header that was never changed.
const newCounter = 2

// pages is both header slots of a new file.
func (h header) pages() []byte {
	pages := make([]byte, headerSize)
	for h.counter = 1; h.counter <= newCounter; h.counter++ {
		copy(pages[h.offset():], h.encode())
	}
	return pages
}

// decodeHeader reads one page of the header. ErrFormat: intact, of a newer version. ErrCorrupt: not
// intact.
func decodeHeader(p []byte) (header, error) {
	if len(p) < pageSize || [8]byte(p[:8]) != idxMagic ||
		le.Uint32(p[headerPayload:]) != crc32c.Checksum(p[:headerPayload]) {
		return header{}, fmt.Errorf("%w: no valid header", block.ErrCorrupt)
	}
	v := le.Uint32(p[8:])
	if v < 1 || v > idxVersion {
		return header{}, fmt.Errorf("%w: index version %d, but this server supports %d; use a newer server", block.ErrFormat, v, idxVersion)
	}
	if v > 1 && le.Uint32(p[headerSector:]) != crc32c.Checksum(p[headerPayload+4:headerSector]) {
		return header{}, fmt.Errorf("%w: no valid header", block.ErrCorrupt)
	}
	h := header{
		extentSize: int64(le.Uint64(p[12:])),
		generation: block.Generation(le.Uint64(p[36:])),
		size:       int64(le.Uint64(p[44:])),
		counter:    le.Uint64(p[52:]),
		format2:    v == 2 || v == 3 && le.Uint32(p[headerLink:]) == 1,
	}
	if v == 3 {
		source := block.VolumeID{UUID: block.UUID(p[headerLink+12:])}
		h.link = link{chainID{source, le.Uint32(p[headerLink+4:])}, le.Uint32(p[headerLink+8:])}
		h.pairing = pairing{le.Uint64(p[headerPairing:]), le.Uint64(p[headerPairing+8:]), le.Uint32(p[headerPairing+16:])}
	}
	h.content = h.generation - block.Generation(le.Uint64(p[60:]))
	h.layoutCurrent = h.counter != 0 && le.Uint64(p[headerLayout:]) == h.counter
	h.stamp = block.Stamp(le.Uint64(p[headerStamp:]))
	if h.stamp != 0 && le.Uint32(p[headerStamp+8:]) != crc32c.Checksum(p[:headerStamp+8]) {
		return header{}, fmt.Errorf("%w: no valid header", block.ErrCorrupt)
	}
	copy(h.volume.UUID[:], p[20:36])
	if err := (block.Geometry{ExtentSize: h.extentSize}).Validate(); err != nil {
		return header{}, fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	if err := block.ValidateSize(h.size); err != nil {
		return header{}, fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	return h, nil
}

// newestHeader returns the newer valid header of the two pages.
func newestHeader(p []byte) (header, error) {
	a, errA := decodeHeader(p[:pageSize])
	b, errB := decodeHeader(p[pageSize:])
	switch {
	case errA != nil && errB != nil:
		return header{}, errA
	case errA != nil:
		return b, nil
	case errB != nil || a.counter > b.counter:
		return a, nil
	}
	return b, nil
}

// oldSlots returns the number of header writes after which both pages have version 2.
func oldSlots(p []byte, newest header) int {
	if !newest.format2 {
		return 2
	}
	if other, err := decodeHeader(p[pageSize-newest.offset():]); err == nil && !other.format2 {
		return 1
	}
	return 0
}

type slotFlags uint32

const (
	present slotFlags = 1 << iota
	// written means that the extent was dirtied since allocation, so it may hold data. Without
	// present, it means that the data is lost.
	written
	// arriving means that the extent group is migrating here, and does not count until Settle.
	// Without present, it means that the extent is being removed.
	arriving
	// summed means that the extent was never written without checksums.
	summed
	// suspect means that a crash has made checksums uncertain, in regions that are marked behind.
	suspect
	// kept means that the extent has left this disk, but snapshots may still read its data.
	kept

	knownFlags = present | written | arriving | summed | suspect | kept
)

// slot is one extent's record as it is on disk.
type slot struct {
	counter     uint64 // 0: never written; odd: page A, even: page B
	extent      block.ExtentIndex
	flags       slotFlags
	allocatedAt block.Generation
	behind      uint64 // bit r: region r may differ from other replicas
	unflushed   uint64 // bit r: region r may not survive a reboot
	stale       uint64 // bit r: the durable checksums of region r may not match its data
	paged       uint32 // the pages that head.sum has; see sumLayout.bit
}

// offset is where the slot belongs in head.idx.
func (s slot) offset() int64 {
	page := int64((s.counter + 1) % 2)
	return groupOffset(int64(s.extent)/slotsPerPage) + page*pageSize + int64(s.extent)%slotsPerPage*slotSize
}

// toPageA numbers the slot for its next write. Page B is left alone, so that one write never
// damages both.
func (s *slot) toPageA() { s.counter = (s.counter + 1) | 1 }

func groupOffset(k int64) int64 { return headerSize + k*groupSize }

func (s *slot) encode(p []byte) {
	clear(p[:slotSize])
	le.PutUint64(p, s.counter)
	le.PutUint32(p[8:], uint32(s.extent))
	le.PutUint32(p[12:], uint32(s.flags))
	le.PutUint64(p[16:], uint64(s.allocatedAt))
	le.PutUint64(p[24:], s.behind)
	le.PutUint64(p[32:], s.unflushed)
	le.PutUint64(p[40:], s.stale)
	le.PutUint32(p[56:], s.paged)
	le.PutUint32(p[60:], crc32c.Checksum(p[:60]))
}

type slotState uint8

const (
	blank slotState = iota
	good
	damaged
)

var blankSlot [slotSize]byte

// decodeSlot reads the slot of extent e in page 0 (A) or 1 (B) of its group.
func decodeSlot(p []byte, e block.ExtentIndex, page int) (slot, slotState) {
	if [slotSize]byte(p[:slotSize]) == blankSlot {
		return slot{}, blank
	}
	s := slot{
		counter:     le.Uint64(p),
		extent:      block.ExtentIndex(le.Uint32(p[8:])),
		flags:       slotFlags(le.Uint32(p[12:])),
		allocatedAt: block.Generation(le.Uint64(p[16:])),
		behind:      le.Uint64(p[24:]),
		unflushed:   le.Uint64(p[32:]),
		stale:       le.Uint64(p[40:]),
		paged:       le.Uint32(p[56:]),
	}
	if le.Uint32(p[60:]) != crc32c.Checksum(p[:60]) ||
		s.extent != e || s.counter == 0 || int((s.counter+1)%2) != page || s.flags&^knownFlags != 0 {
		return slot{}, damaged
	}
	return s, good
}

// decodeRecord combines an extent's two slots; see "Reading a record" in DESIGN.md. state is good,
// blank (never written), or damaged (no valid slot is left).
func decodeRecord(a, b []byte, e block.ExtentIndex) (s slot, state slotState) {
	sa, stateA := decodeSlot(a, e, 0)
	sb, stateB := decodeSlot(b, e, 1)
	switch {
	case stateA == damaged && stateB == damaged:
		return slot{extent: e}, damaged
	case stateA != good && stateB != good, sa.counter == 1 && stateB == blank:
		// Never allocated, or the allocation was interrupted before it was confirmed.
		return slot{extent: e}, blank
	case stateA == good && (stateB != good || sa.counter > sb.counter):
		s = sa
	default:
		s = sb
	}
	if stateA == damaged && s.flags&(present|kept) != 0 {
		// The damaged slot may have been newer, with any dirty bit set. Damage to page B needs no
		// such handling, because bits always reach page A first.
		s.flags |= written
		s.behind, s.unflushed = everywhere, everywhere
		if s.hasSums() {
			s.stale = everywhere
		}
	}
	return s, good
}
