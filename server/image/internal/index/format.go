package index

import (
	"encoding/binary"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/changes"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

// The layout of head.idx; DESIGN.md has the table.
const (
	idxVersion    = 3 // format_old.go reads the earlier ones
	PageSize      = 4096
	slotSize      = 64
	slotsPerPage  = PageSize / slotSize // extents per index group
	groupSize     = 2 * PageSize
	headerSize    = 2 * PageSize
	headerPayload = 68  // bytes before the CRC
	headerSector  = 508 // bytes before the second CRC
	headerLayout  = 72  // in the extension area: repeats the counter while the layout record is current
	headerStamp   = 80  // in the extension area: the stamp and its CRC, or zeros
	headerSums    = 96  // 1 if the records may describe checksums
	headerLink    = 100
	headerPairing = 128
)

var (
	idxMagic = [8]byte{'G', 'A', 'B', 'I', 'O', 'N', 'I', 'X'}
	le       = binary.LittleEndian
)

// Header holds the fields of head.idx that apply to the whole image.
type Header struct {
	ExtentSize  int64
	Volume      block.VolumeID
	Generation  block.Generation // only grows
	Content     block.Generation // of the data and dirty bits; below generation after a rollback
	Size        int64            // of the volume, bytes; only grows
	Counter     uint64           // odd: in page 0, even: in page 1
	MayHaveSums bool             // the records may describe checksums
	// LayoutCurrent means that everything that used the image since its layout record was stored
	// has maintained that record. A server that does not know the field writes zeros over it.
	LayoutCurrent bool
	Stamp         block.Stamp // only grows, unless a server of an earlier release writes zeros over it
	Link          Link
	Pairing       Pairing
}

// Owner returns the state that the image's stored change record must describe.
func (h Header) Owner() changes.Owner {
	return changes.Owner{Volume: h.Volume, Generation: h.Generation, Stamp: h.Stamp}
}

// Offset is where the header belongs in head.idx.
func (h Header) Offset() int64 { return int64((h.Counter+1)%2) * PageSize }

// Sealed reports whether the header has changed since the image was created.
func (h Header) Sealed() bool { return h.Counter > newCounter }

// Encode returns the header's page.
func (h *Header) Encode() []byte {
	p := make([]byte, PageSize)
	copy(p, idxMagic[:])
	le.PutUint32(p[8:], idxVersion)
	le.PutUint64(p[12:], uint64(h.ExtentSize))
	copy(p[20:36], h.Volume.UUID[:])
	le.PutUint64(p[36:], uint64(h.Generation))
	le.PutUint64(p[44:], uint64(h.Size))
	le.PutUint64(p[52:], h.Counter)
	le.PutUint64(p[60:], uint64(h.Generation-h.Content))
	le.PutUint32(p[headerPayload:], crc32c.Checksum(p[:headerPayload]))
	if h.LayoutCurrent {
		le.PutUint64(p[headerLayout:], h.Counter)
	}
	if h.Stamp != 0 {
		le.PutUint64(p[headerStamp:], uint64(h.Stamp))
		le.PutUint32(p[headerStamp+8:], crc32c.Checksum(p[:headerStamp+8]))
	}
	if h.MayHaveSums {
		le.PutUint32(p[headerSums:], 1)
	}
	le.PutUint32(p[headerLink:], h.Link.Chain.N)
	le.PutUint32(p[headerLink+4:], h.Link.Layer)
	copy(p[headerLink+8:], h.Link.Chain.Source.UUID[:])
	le.PutUint64(p[headerPairing:], h.Pairing.Progress)
	le.PutUint64(p[headerPairing+8:], h.Pairing.Revision)
	le.PutUint32(p[headerPairing+16:], h.Pairing.Trusted)
	le.PutUint32(p[headerSector:], extensionCRC(p))
	return p
}

// extensionCRC returns the CRC of the extension area of a header's page.
func extensionCRC(p []byte) uint32 { return crc32c.Checksum(p[headerPayload+4 : headerSector]) }

var errNoHeader = fmt.Errorf("%w: no valid header", block.ErrCorrupt)

// newCounter is the counter of a header that was never changed.
const newCounter = 2

// pages is both header slots of a new file.
func (h Header) pages() []byte {
	pages := make([]byte, headerSize)
	for h.Counter = 1; h.Counter <= newCounter; h.Counter++ {
		copy(pages[h.Offset():], h.Encode())
	}
	return pages
}

// decodeHeader reads one page of the header. ErrFormat: intact, of a newer version. ErrCorrupt: not
// intact.
func decodeHeader(p []byte) (Header, error) {
	if len(p) < PageSize || [8]byte(p[:8]) != idxMagic ||
		le.Uint32(p[headerPayload:]) != crc32c.Checksum(p[:headerPayload]) {
		return Header{}, errNoHeader
	}
	v := le.Uint32(p[8:])
	if v < 1 || v > idxVersion {
		return Header{}, fmt.Errorf("%w: index version %d, but this server supports %d; use a newer server", block.ErrFormat, v, idxVersion)
	}
	if v < idxVersion {
		p = upgradeHeader(p, v)
	}
	if p == nil || le.Uint32(p[headerSector:]) != extensionCRC(p) {
		return Header{}, errNoHeader
	}
	h := Header{
		ExtentSize:  int64(le.Uint64(p[12:])),
		Generation:  block.Generation(le.Uint64(p[36:])),
		Size:        int64(le.Uint64(p[44:])),
		Counter:     le.Uint64(p[52:]),
		MayHaveSums: le.Uint32(p[headerSums:]) == 1,
	}
	source := block.VolumeID{UUID: block.UUID(p[headerLink+8:])}
	h.Link = Link{ChainID{source, le.Uint32(p[headerLink:])}, le.Uint32(p[headerLink+4:])}
	h.Pairing = Pairing{le.Uint64(p[headerPairing:]), le.Uint64(p[headerPairing+8:]), le.Uint32(p[headerPairing+16:])}
	h.Content = h.Generation - block.Generation(le.Uint64(p[60:]))
	h.LayoutCurrent = h.Counter != 0 && le.Uint64(p[headerLayout:]) == h.Counter
	h.Stamp = block.Stamp(le.Uint64(p[headerStamp:]))
	if h.Stamp != 0 && le.Uint32(p[headerStamp+8:]) != crc32c.Checksum(p[:headerStamp+8]) {
		return Header{}, errNoHeader
	}
	copy(h.Volume.UUID[:], p[20:36])
	if err := (block.Geometry{ExtentSize: h.ExtentSize}).Validate(); err != nil {
		return Header{}, fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	if err := block.ValidateSize(h.Size); err != nil {
		return Header{}, fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	return h, nil
}

// newestHeader returns the newer valid header of the two pages.
func newestHeader(p []byte) (Header, error) {
	a, errA := decodeHeader(p[:PageSize])
	b, errB := decodeHeader(p[PageSize:])
	switch {
	case errA != nil && errB != nil:
		return Header{}, errA
	case errA != nil:
		return b, nil
	case errB != nil || a.Counter > b.Counter:
		return a, nil
	}
	return b, nil
}

// slotsWithoutSums returns the number of header writes after which both pages have MayHaveSums.
func slotsWithoutSums(p []byte, newest Header) int {
	if !newest.MayHaveSums {
		return 2
	}
	if other, err := decodeHeader(p[PageSize-newest.Offset():]); err == nil && !other.MayHaveSums {
		return 1
	}
	return 0
}

// SlotFlags is the state of an extent; DESIGN.md in package image has the table.
type SlotFlags uint32

// The flags of a record.
const (
	Present SlotFlags = 1 << iota
	// Written means that the extent was dirtied since allocation, so it may hold data. Without
	// present, it means that the data is lost.
	Written
	// Arriving means that the extent group is migrating here, and does not count until Settle.
	// Without present, it means that the extent is being removed.
	Arriving
	// Summed means that the extent was never written without checksums.
	Summed
	// Suspect means that a crash has made checksums uncertain, in regions that are marked behind.
	Suspect
	// Kept means that the extent has left this disk, but snapshots may still read its data.
	Kept

	knownFlags = Present | Written | Arriving | Summed | Suspect | Kept
)

// Slot is one extent's record as it is on disk.
type Slot struct {
	Counter     uint64 // 0: never written; odd: page A, even: page B
	Extent      block.ExtentIndex
	Flags       SlotFlags
	AllocatedAt block.Generation
	Behind      uint64 // bit r: region r may differ from other replicas
	Unflushed   uint64 // bit r: region r may not survive a reboot
	Stale       uint64 // bit r: the durable checksums of region r may not match its data
	Paged       uint32 // the pages that head.sum has; see PageLayout.Bit
}

// Offset is where the slot belongs in head.idx.
func (s Slot) Offset() int64 {
	page := int64((s.Counter + 1) % 2)
	return groupOffset(int64(s.Extent)/slotsPerPage) + page*PageSize + int64(s.Extent)%slotsPerPage*slotSize
}

// toPageA numbers the slot for its next write. Page B is left alone, so that one write never
// damages both.
func (s *Slot) toPageA() { s.Counter = (s.Counter + 1) | 1 }

// groupOffset returns the place of the k-th page pair in head.idx.
func groupOffset(k int64) int64 { return headerSize + k*groupSize }

func (s *Slot) encode(p []byte) {
	clear(p[:slotSize])
	le.PutUint64(p, s.Counter)
	le.PutUint32(p[8:], uint32(s.Extent))
	le.PutUint32(p[12:], uint32(s.Flags))
	le.PutUint64(p[16:], uint64(s.AllocatedAt))
	le.PutUint64(p[24:], s.Behind)
	le.PutUint64(p[32:], s.Unflushed)
	le.PutUint64(p[40:], s.Stale)
	le.PutUint32(p[56:], s.Paged)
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
func decodeSlot(p []byte, e block.ExtentIndex, page int) (Slot, slotState) {
	if [slotSize]byte(p[:slotSize]) == blankSlot {
		return Slot{}, blank
	}
	s := Slot{
		Counter:     le.Uint64(p),
		Extent:      block.ExtentIndex(le.Uint32(p[8:])),
		Flags:       SlotFlags(le.Uint32(p[12:])),
		AllocatedAt: block.Generation(le.Uint64(p[16:])),
		Behind:      le.Uint64(p[24:]),
		Unflushed:   le.Uint64(p[32:]),
		Stale:       le.Uint64(p[40:]),
		Paged:       le.Uint32(p[56:]),
	}
	if le.Uint32(p[60:]) != crc32c.Checksum(p[:60]) ||
		s.Extent != e || s.Counter == 0 || int((s.Counter+1)%2) != page || s.Flags&^knownFlags != 0 {
		return Slot{}, damaged
	}
	return s, good
}

// decodeRecord combines an extent's two slots; see "Reading a record" in DESIGN.md. state is good,
// blank (never written), or damaged (no valid slot is left).
func decodeRecord(a, b []byte, e block.ExtentIndex) (s Slot, state slotState) {
	sa, stateA := decodeSlot(a, e, 0)
	sb, stateB := decodeSlot(b, e, 1)
	switch {
	case stateA == damaged && stateB == damaged:
		return Slot{Extent: e}, damaged
	case stateA != good && stateB != good, sa.Counter == 1 && stateB == blank:
		// Never allocated, or the allocation was interrupted before it was confirmed.
		return Slot{Extent: e}, blank
	case stateA == good && (stateB != good || sa.Counter > sb.Counter):
		s = sa
	default:
		s = sb
	}
	if stateA == damaged && s.Flags&(Present|Kept) != 0 {
		// The damaged slot may have been newer, with any dirty bit set. Damage to page B needs no
		// such handling, because bits always reach page A first.
		s.Flags |= Written
		s.Behind, s.Unflushed = Everywhere, Everywhere
		if s.hasSums() {
			s.Stale = Everywhere
		}
	}
	return s, good
}
