package index

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// The extension area of version 1 has no CRC, so the stamp has its own.
func TestDamagedStampInvalidatesItsSlot(t *testing.T) {
	h := Header{ExtentSize: block.MinExtentSize, Volume: block.VolumeID{UUID: block.UUID{0xa}}, Size: block.MinExtentSize, Counter: 3, Stamp: 5}
	p := h.Encode()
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
	old := h.Encode()
	h.Format2, h.Counter, h.Stamp = true, 10, 7
	f.Add(old, h.Encode())
	f.Add(old, h.Encode()[:headerSector])
	f.Fuzz(func(t *testing.T, a, b []byte) {
		pages := make([]byte, HeaderSize)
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
		if (oldSlots(pages, h) == 2) == h.Format2 {
			t.Fatalf("%+v needs %d upgrades", h, oldSlots(pages, h))
		}
	})
}

func FuzzDecodeRecord(f *testing.F) {
	var p, q [SlotSize]byte
	s := Slot{Counter: 7, Extent: 5, Flags: Present | Written, AllocatedAt: 2, Behind: 1, Unflushed: 3}
	s.encode(p[:])
	s.Counter++
	s.encode(q[:])
	f.Add(p[:], q[:], uint32(5))
	f.Add(p[:], []byte{1}, uint32(5))
	f.Add([]byte{}, q[:], uint32(4))
	var summedB [SlotSize]byte
	s.Flags, s.Stale, s.Paged = s.Flags|Summed|Suspect, 6, 1<<18
	s.encode(summedB[:])
	f.Add(p[:], summedB[:], uint32(5))
	f.Add([]byte{1}, summedB[:], uint32(5))
	f.Fuzz(func(t *testing.T, a, b []byte, e uint32) {
		var pa, pb [SlotSize]byte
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
