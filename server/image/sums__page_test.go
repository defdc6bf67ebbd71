package image

import (
	"bytes"
	"testing"
)

// FuzzSumPage checks that any bytes give known states, and that damage stays within its sector.
func FuzzSumPage(f *testing.F) {
	var sample sumPage
	sample.set(sumsPerPage-1, entry{7, condemned})
	sample.seal(3)
	f.Add(sample[:], uint32(3), false, uint16(0))
	f.Add(sample[:], uint32(4), false, uint16(4095))
	f.Add(bytes.Repeat([]byte{0x67}, pageSize), uint32(0), true, uint16(512))
	f.Add(bytes.Repeat([]byte{0x65}, pageSize), uint32(1<<31), true, uint16(7))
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
