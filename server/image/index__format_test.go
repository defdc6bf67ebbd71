package image

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/server/block"
)

// The extension area of version 1 has no CRC, so the stamp has its own.
func TestDamagedStampInvalidatesItsSlot(t *testing.T) {
	h := header{extentSize: block.MinExtentSize, volume: block.VolumeID{UUID: block.UUID{0xa}}, size: block.MinExtentSize, counter: 3, stamp: 5}
	p := h.encode()
	p[headerStamp+1] ^= 1
	_, err := decodeHeader(p)
	if !errors.Is(err, block.ErrCorrupt) {
		t.Fatalf("a damaged stamp: %v", err)
	}
}

func FuzzDecodeHeader(f *testing.F) {
	h := header{extentSize: block.MinExtentSize, volume: block.VolumeID{UUID: block.UUID{0xa}}, generation: 3, content: 2, size: 1 << 40, counter: 9}
	f.Add(h.encode(), []byte{})
	f.Add([]byte("GABIONIX"), h.encode())
	old := h.encode()
	h.format2, h.counter, h.stamp = true, 10, 7
	f.Add(old, h.encode())
	f.Add(old, h.encode()[:headerSector])
	f.Fuzz(func(t *testing.T, a, b []byte) {
		pages := make([]byte, headerSize)
		copy(pages[:pageSize], a)
		copy(pages[pageSize:], b)
		h, err := newestHeader(pages)
		if err != nil {
			if !errors.Is(err, block.ErrCorrupt) && !errors.Is(err, block.ErrFormat) {
				t.Fatal(err)
			}
			return
		}
		again, err := decodeHeader(h.encode())
		if err != nil || again != h {
			t.Fatalf("%+v became %+v, %v", h, again, err)
		}
		if (oldSlots(pages, h) == 2) == h.format2 {
			t.Fatalf("%+v needs %d upgrades", h, oldSlots(pages, h))
		}
	})
}

func FuzzDecodeRecord(f *testing.F) {
	var p, q [slotSize]byte
	s := slot{counter: 7, extent: 5, flags: present | written, allocatedAt: 2, behind: 1, unflushed: 3}
	s.encode(p[:])
	s.counter++
	s.encode(q[:])
	f.Add(p[:], q[:], uint32(5))
	f.Add(p[:], []byte{1}, uint32(5))
	f.Add([]byte{}, q[:], uint32(4))
	var summedB [slotSize]byte
	s.flags, s.stale, s.paged = s.flags|summed|suspect, 6, 1<<18
	s.encode(summedB[:])
	f.Add(p[:], summedB[:], uint32(5))
	f.Add([]byte{1}, summedB[:], uint32(5))
	f.Fuzz(func(t *testing.T, a, b []byte, e uint32) {
		var pa, pb [slotSize]byte
		copy(pa[:], a)
		copy(pb[:], b)
		s, state := decodeRecord(pa[:], pb[:], block.ExtentIndex(e))
		if s.extent != block.ExtentIndex(e) {
			t.Fatalf("record of %d answers for %d", s.extent, e)
		}
		if state != good {
			if s != (slot{extent: s.extent}) {
				t.Fatalf("no good slot, but %+v", s)
			}
			return
		}
		sa, stateA := decodeSlot(pa[:], s.extent, 0)
		sb, stateB := decodeSlot(pb[:], s.extent, 1)
		for n, other := range []slot{sa, sb} {
			if []slotState{stateA, stateB}[n] == good && other.counter > s.counter {
				t.Fatalf("slot %+v is newer than %+v", other, s)
			}
		}
		if stateA == damaged {
			if s.flags&present != 0 && (s.behind&s.unflushed != ^uint64(0) || s.flags&written == 0 || s.hasSums() && s.stale != everywhere) {
				t.Fatalf("beside a damaged slot: %+v", s)
			}
		}
	})
}
