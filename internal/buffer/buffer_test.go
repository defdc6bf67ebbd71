package buffer

import (
	"testing"
	"unsafe"
)

func TestBuffersAreAligned(t *testing.T) {
	var p Pools
	const longest = 1 << maxClass
	for power := 1; power <= longest; power *= 2 {
		for _, n := range []int{power, power + 1} {
			if n > longest {
				continue
			}
			b := p.Get(n)
			if at := uintptr(unsafe.Pointer(&b.Data[0])); len(b.Data) < n || at%4096 != 0 || SizeOf(int64(n)) != int64(len(b.Data)) {
				t.Errorf("a buffer for %d bytes has %d at %#x", n, len(b.Data), at)
			}
			p.Put(b)
		}
	}
}
