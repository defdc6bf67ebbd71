package sums

import (
	"bytes"
	"testing"

	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// FuzzSumPage checks that any bytes give known states, and that damage stays within its sector.
func FuzzSumPage(f *testing.F) {
	var sample StoredPage
	sample.Set(sumsPerPage-1, Entry{7, condemned})
	sample.Seal(3)
	f.Add(sample[:], uint32(3), false, uint16(0))
	f.Add(sample[:], uint32(4), false, uint16(4095))
	f.Add(bytes.Repeat([]byte{0x67}, index.PageSize), uint32(0), true, uint16(512))
	f.Add(bytes.Repeat([]byte{0x65}, index.PageSize), uint32(1<<31), true, uint16(7))
	f.Fuzz(func(t *testing.T, content []byte, n uint32, seal bool, flip uint16) {
		var p StoredPage
		number := int64(n)
		if copy(p[:], content); seal { // so that the fuzzer need not guess CRCs
			p.Seal(number)
		}
		p.Salvage(number, Destroyed)
		var again StoredPage
		for n := range sumsPerPage {
			if p.Get(n).State >= sumStates {
				t.Fatalf("entry %d is %+v", n, p.Get(n))
			}
			again.Set(n, p.Get(n))
		}
		again.Seal(number)
		again[flip%index.PageSize] ^= 1
		if again.Salvage(number, Destroyed) {
			t.Fatal("a flipped bit went unnoticed")
		}
		for n := range sumsPerPage {
			expected := p.Get(n)
			if n/sumsPerSector == int(flip%index.PageSize/sumSector) {
				expected = Entry{State: Destroyed}
			}
			if again.Get(n) != expected {
				t.Fatalf("entry %d is %+v, not %+v", n, again.Get(n), expected)
			}
		}
	})
}
