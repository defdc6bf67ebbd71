package vfs

import (
	"slices"
	"testing"
)

func TestOnlyPlainExtentsHaveAddresses(t *testing.T) {
	const b, shared, unknown, zeros = AddressedBlock, fiemapExtentShared, AddressUnknown, AddressZeros
	for name, c := range map[string]struct {
		extent fiemapExtent
		want   []Address // of the blocks 1 and 2
	}{
		"shared":    {fiemapExtent{physical: 9 * b, length: 8 * b, flags: shared | fiemapExtentLast}, []Address{10 * b, 11 * b}},
		"private":   {fiemapExtent{logical: 2 * b, physical: 9 * b, length: b}, []Address{zeros, AddressPrivate}},
		"unwritten": {fiemapExtent{logical: b, physical: 9 * b, length: b, flags: fiemapExtentUnwritten}, []Address{zeros, zeros}},
		"delayed":   {fiemapExtent{logical: b, length: b, flags: fiemapExtentUnknown | 0x4 | fiemapExtentUnwritten}, []Address{unknown, zeros}},
		"encoded":   {fiemapExtent{logical: b, physical: 9 * b, length: b, flags: shared | fiemapExtentEncoded}, []Address{unknown, zeros}},
		"new flag":  {fiemapExtent{logical: b, physical: 9 * b, length: b, flags: shared | 1<<20}, []Address{unknown, zeros}},
		"unaligned": {fiemapExtent{logical: b + 1024, physical: 9 * b, length: b, flags: shared}, []Address{unknown, unknown}},
	} {
		got := []Address{zeros, zeros}
		if c.extent.locate(got, b); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
