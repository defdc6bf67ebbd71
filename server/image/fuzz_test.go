package image

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/server/block"
)

func FuzzDecodeHeader(f *testing.F) {
	h := header{extentSize: extent, volume: volA, generation: 3, content: 2, size: 1 << 40, counter: 9}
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

// FuzzSumPage checks that any bytes give known states, and that damage stays within its sector.
func FuzzSumPage(f *testing.F) {
	var sample sumPage
	sample.set(sumsPerPage-1, entry{7, condemned})
	sample.seal(3)
	f.Add(sample[:], uint32(3), false, uint16(0))
	f.Add(sample[:], uint32(4), false, uint16(4095))
	f.Add(fill(0x67, pageSize), uint32(0), true, uint16(512))
	f.Add(fill(0x65, pageSize), uint32(1<<31), true, uint16(7))
	f.Fuzz(func(t *testing.T, content []byte, n uint32, seal bool, flip uint16) {
		var p sumPage
		number := int64(n)
		if copy(p[:], content); seal { // so that the fuzzer need not guess CRCs
			p.seal(number)
		}
		p.salvage(number, destroyed)
		var again sumPage
		for n := range sumsPerPage {
			if p.get(n).state >= sumStates {
				t.Fatalf("entry %d is %+v", n, p.get(n))
			}
			again.set(n, p.get(n))
		}
		again.seal(number)
		again[flip%pageSize] ^= 1
		if again.salvage(number, destroyed) {
			t.Fatal("a flipped bit went unnoticed")
		}
		for n := range sumsPerPage {
			expected := p.get(n)
			if n/sumsPerSector == int(flip%pageSize/sumSector) {
				expected = entry{state: destroyed}
			}
			if again.get(n) != expected {
				t.Fatalf("entry %d is %+v, not %+v", n, again.get(n), expected)
			}
		}
	})
}

func FuzzDecodeJSON(f *testing.F) {
	id := Identity{Disk: block.DiskID{UUID: block.NewUUID()}, Cluster: labCluster, Format: 1, Geometry: block.Geometry{ExtentSize: extent}}
	f.Add(id.encode())
	d, _ := description{ID: volA, Name: "n\n\"", Size: 4096, Policy: map[string]string{"a": "b"}}.encode()
	f.Add(d)
	f.Add([]byte(`{"type":"gabion-disk","format":9}`))
	f.Fuzz(func(t *testing.T, p []byte) {
		if id, err := decodeIdentity(p); err == nil {
			if again, err := decodeIdentity(id.encode()); err != nil || again != id {
				t.Fatalf("%+v became %+v, %v", id, again, err)
			}
		} else if !errors.Is(err, block.ErrCorrupt) && !errors.Is(err, block.ErrFormat) {
			t.Fatal(err)
		}
		if d, err := decodeDescription(p); err == nil {
			text, err := d.encode()
			if err != nil && !errors.Is(err, block.ErrTooLarge) {
				t.Fatal(err)
			}
			if again, err2 := decodeDescription(text); err == nil && (err2 != nil || again.Name != d.Name || again.ID != d.ID) {
				t.Fatalf("%+v became %+v, %v", d, again, err2)
			}
		}
	})
}
