package index

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

// inVersion returns the page that a release with version 1 or 2 wrote for a header.
func inVersion(version uint32, h Header) []byte {
	p := h.Encode()
	le.PutUint32(p[8:], version)
	le.PutUint32(p[headerPayload:], crc32c.Checksum(p[:headerPayload]))
	if clear(p[headerSums:]); h.Stamp != 0 {
		le.PutUint32(p[headerStamp+8:], crc32c.Checksum(p[:headerStamp+8]))
	}
	if version == 2 {
		le.PutUint32(p[headerSector:], extensionCRC(p))
	}
	return p
}

func TestVersion2HasChecksumsAndASecondCRC(t *testing.T) {
	h := Header{ExtentSize: block.MinExtentSize, Size: block.MinExtentSize, Counter: 3, MayHaveSums: true, LayoutCurrent: true}
	p := inVersion(2, h)
	if read, err := decodeHeader(p); err != nil || read != h {
		t.Fatalf("%+v became %+v, %v", h, read, err)
	}
	p[headerLayout] ^= 1
	if _, err := decodeHeader(p); !errors.Is(err, block.ErrCorrupt) {
		t.Fatalf("a damaged extension area: %v", err)
	}
}

// The extension area of version 1 has no CRC, so the stamp has its own.
func TestDamagedStampInvalidatesItsSlot(t *testing.T) {
	h := Header{ExtentSize: block.MinExtentSize, Volume: block.VolumeID{UUID: block.UUID{0xa}}, Size: block.MinExtentSize, Counter: 3, Stamp: 5}
	p := inVersion(1, h)
	if read, err := decodeHeader(p); err != nil || read != h {
		t.Fatalf("%+v became %+v, %v", h, read, err)
	}
	p[headerStamp+1] ^= 1
	_, err := decodeHeader(p)
	if !errors.Is(err, block.ErrCorrupt) {
		t.Fatalf("a damaged stamp: %v", err)
	}
}

func FuzzDecodeHeader(f *testing.F) {
	h := Header{ExtentSize: block.MinExtentSize, Volume: block.VolumeID{UUID: block.UUID{0xa}}, Generation: 3, Content: 2, Size: 1 << 40, Counter: 9}
	f.Add(h.Encode(), []byte{})
	f.Add([]byte("GABIONIX"), h.Encode())
	old := inVersion(1, h)
	h.MayHaveSums, h.Counter, h.Stamp = true, 10, 7
	f.Add(old, h.Encode())
	f.Add(old, inVersion(2, h))
	f.Add(old, h.Encode()[:headerSector])
	f.Fuzz(func(t *testing.T, a, b []byte) {
		pages := make([]byte, headerSize)
		copy(pages[:PageSize], a)
		copy(pages[PageSize:], b)
		h, err := newestHeader(pages)
		if err != nil {
			if !errors.Is(err, block.ErrCorrupt) && !errors.Is(err, block.ErrFormat) {
				t.Fatal(err)
			}
			return
		}
		again, err := decodeHeader(h.Encode())
		if err != nil || again != h {
			t.Fatalf("%+v became %+v, %v", h, again, err)
		}
		if (slotsWithoutSums(pages, h) == 2) == h.MayHaveSums {
			t.Fatalf("%+v needs %d upgrades", h, slotsWithoutSums(pages, h))
		}
	})
}

func FuzzDecodeRecord(f *testing.F) {
	var p, q [slotSize]byte
	s := Slot{Counter: 7, Extent: 5, Flags: Present | Written, AllocatedAt: 2, Behind: 1, Unflushed: 3}
	s.encode(p[:])
	s.Counter++
	s.encode(q[:])
	f.Add(p[:], q[:], uint32(5))
	f.Add(p[:], []byte{1}, uint32(5))
	f.Add([]byte{}, q[:], uint32(4))
	var summedB [slotSize]byte
	s.Flags, s.Stale, s.Paged = s.Flags|Summed|Suspect, 6, 1<<18
	s.encode(summedB[:])
	f.Add(p[:], summedB[:], uint32(5))
	f.Add([]byte{1}, summedB[:], uint32(5))
	f.Fuzz(func(t *testing.T, a, b []byte, e uint32) {
		var pa, pb [slotSize]byte
		copy(pa[:], a)
		copy(pb[:], b)
		s, state := decodeRecord(pa[:], pb[:], block.ExtentIndex(e))
		if s.Extent != block.ExtentIndex(e) {
			t.Fatalf("record of %d answers for %d", s.Extent, e)
		}
		if state != good {
			if s != (Slot{Extent: s.Extent}) {
				t.Fatalf("no good slot, but %+v", s)
			}
			return
		}
		sa, stateA := decodeSlot(pa[:], s.Extent, 0)
		sb, stateB := decodeSlot(pb[:], s.Extent, 1)
		for n, other := range []Slot{sa, sb} {
			if []slotState{stateA, stateB}[n] == good && other.Counter > s.Counter {
				t.Fatalf("slot %+v is newer than %+v", other, s)
			}
		}
		if stateA == damaged {
			if s.Flags&Present != 0 && (s.Behind&s.Unflushed != ^uint64(0) || s.Flags&Written == 0 || s.hasSums() && s.Stale != Everywhere) {
				t.Fatalf("beside a damaged slot: %+v", s)
			}
		}
	})
}
